"""Repairs, and the service that runs a node's background checks."""
