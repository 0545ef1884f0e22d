"""Endpoints that list, explain and change invocations, one at a time or in bulk."""
