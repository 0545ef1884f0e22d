"""Strict mode, which enables extra checks under ``perdure dev`` and the pytest fixture.

These checks are too slow for production, or reject programs that it can run correctly.
"""

is_enabled = False
"""Set by ``detectors.guard``."""
