"""Detects new versions that fail more often than the last good version."""
