"""Starts, supervises and measures child processes."""
