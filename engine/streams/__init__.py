"""Streams: output that can be read while it is being written."""
