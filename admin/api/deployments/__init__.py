"""Endpoints for deployments, their services, and connected workers."""
