"""Backward-compatible aliases for modules in ``perdure.cli``."""
