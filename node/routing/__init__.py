"""Chooses a partition for each call, and delivers requests to that partition's leader."""
