"""Several worker processes on one machine: each is a node, and all share the same ports."""
