"""Checks that new code can resume a server's invocations and won't break existing callers.

This package backs ``perdure check`` (see ``cli/development/check.py``) and ``perdure debug``.
"""
