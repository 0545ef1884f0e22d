"""Endpoints for nodes, partitions, logs, metadata, zones and snapshots."""
