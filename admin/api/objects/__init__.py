"""Endpoints for the state, locks and promises of objects and workflows."""
