"""Watches handlers and steps for likely mistakes. No replay depends on this package."""
