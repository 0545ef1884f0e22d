"""Durable streams: batched appends, live readers and subscriptions."""
