"""The ``durable`` and ``durable_async`` pytest fixtures, registered by ``plugin.py``."""
