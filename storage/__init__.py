"""Durable storage: the write-ahead log, key-value stores, object stores and data directory."""
