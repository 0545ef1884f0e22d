"""Support for testing durable programs. See ``plugin.py``."""
