"""The implementation of ``perdure debug``."""
