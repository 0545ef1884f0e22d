"""Endpoints for authentication, API keys and the audit log."""
