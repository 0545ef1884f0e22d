"""Strict mode, which enables extra checks under ``perdure dev`` and the pytest fixture.

These checks are either too slow for production, or reject values that production has to accept.
"""

is_enabled = False
"""Set by ``detectors.guard``."""
