"""Adapters that make the agents of popular AI frameworks durable."""
