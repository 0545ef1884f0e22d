"""The Django project of ``bench/ratios``."""
