"""Continuous backup, which uploads increments between snapshot sets."""
