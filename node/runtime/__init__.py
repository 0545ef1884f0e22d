"""Assembles and runs a node's log, tables and partitions, either standalone or in a cluster."""
