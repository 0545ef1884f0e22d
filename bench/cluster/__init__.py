"""Latency between zones, and capacity by number of nodes."""
