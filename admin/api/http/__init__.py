"""Shared infrastructure for endpoints: routing, permissions, forwarding and scatter-gather."""
