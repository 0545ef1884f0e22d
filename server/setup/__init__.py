"""Constructs each of a node's features and connects it to the runtime."""
