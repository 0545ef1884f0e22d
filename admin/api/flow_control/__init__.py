"""Endpoints for concurrency limits, rate limits, debouncing and batching."""
