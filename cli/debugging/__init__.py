"""The parts of ``perdure debug``."""
