"""Connects to services, and discovers what they offer."""
