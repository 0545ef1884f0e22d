"""Streaming from a running step to its readers. Start with ``streams.open``."""

from perdure.sdk.api.streams import StreamClosed, StreamWriter, open

__all__ = ["StreamClosed", "StreamWriter", "open"]
