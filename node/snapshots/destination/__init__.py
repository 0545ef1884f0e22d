"""Establishes who may write to a destination, and whether it can be trusted."""
