"""Concurrency limits, rate limits and fair queueing."""
