"""Node startup, shutdown and process management."""
