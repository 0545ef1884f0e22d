"""Measures what continuous backup protects and what it costs, on real processes."""
