"""Restores a node, a cluster or a replica from a set and its increments."""
