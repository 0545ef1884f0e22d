"""Splits a cluster's partitions into more partitions."""
