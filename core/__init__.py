"""Foundations for all other packages: ids, errors, limits, time, randomness, threads, processes."""
