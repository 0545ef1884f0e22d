"""The components of a node that serve calls, including the ingress, partitions and invoker."""
