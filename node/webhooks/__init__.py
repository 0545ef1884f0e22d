"""Outgoing webhooks for invocation events, and verification of incoming webhooks."""
