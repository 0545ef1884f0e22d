"""The API for declaring and writing handlers and steps."""
