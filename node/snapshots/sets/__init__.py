"""Takes a snapshot set and publishes it."""
