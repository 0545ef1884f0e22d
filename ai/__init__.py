"""Adapters that add durable execution to popular AI agent frameworks."""
