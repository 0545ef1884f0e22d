"""A partition on this node: the processor that applies its log, and its leader role."""
