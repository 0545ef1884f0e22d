"""Runs a partition on this node, applying log records and performing the leader's duties."""
