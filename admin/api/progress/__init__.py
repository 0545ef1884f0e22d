"""Finds work that is due but isn't advancing. The rule is in ``admin/problems/stalls.py``."""
