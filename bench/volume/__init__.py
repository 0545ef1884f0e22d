"""Measurements on a model of a cloud provider's default volume: ``python -m bench.volume``."""
