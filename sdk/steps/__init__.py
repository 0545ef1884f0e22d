"""Runs the functions of steps: their attempts, retries, threads and processes."""
