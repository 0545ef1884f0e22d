"""Commands that run a node or workers."""
