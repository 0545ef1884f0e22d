"""Backup and restore: scheduling, storing and restoring snapshots of all partitions."""
