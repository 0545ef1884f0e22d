"""Authentication and authorization for a node's ports, and the audit log."""
