"""Limits on concurrent attempts, on workers' slots and on memory."""
