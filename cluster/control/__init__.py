"""The control plane: membership, failure detection and leader election."""
