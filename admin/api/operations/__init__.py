"""Endpoints that change invocations, one at a time or in bulk."""
