"""Endpoints that list and explain invocations."""
