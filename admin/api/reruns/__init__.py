"""Runs invocations again: one at a time on request, or in bulk retries."""
