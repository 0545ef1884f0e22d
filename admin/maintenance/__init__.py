"""Cluster status, problem detection and repairs."""
