"""Checks new code for compatibility with a running server. See ``cli/check.py``."""
