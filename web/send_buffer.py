"""Buffers an HTTP/2 stream's data until the flow control window allows it to be sent.

An HTTP library that buffers a large body copies the remainder on every window update, which takes
quadratic time. This buffer slices the body without copying, so that the library only gets what it
can send.
"""

from collections import deque

from perdure.web.codec_interface import Headers


class SendBuffer:
    """The body chunks of one HTTP/2 stream that are waiting for the flow control window."""

    __slots__ = ("_chunks", "is_ended", "size", "trailers")

    def __init__(self) -> None:
        self._chunks: deque[memoryview] = deque()
        self.size = 0
        # If true, the stream is ended with ``trailers`` once the queue is empty.
        self.is_ended = False
        self.trailers: Headers | None = None

    def put(self, data: bytes) -> None:
        if data:
            self._chunks.append(memoryview(data))
            self.size += len(data)

    def take(self, size_max: int) -> memoryview:
        """Removes and returns up to ``size_max`` bytes. The buffer must not be empty."""
        chunk = self._chunks.popleft()
        if len(chunk) > size_max:
            self._chunks.appendleft(chunk[size_max:])
            chunk = chunk[:size_max]
        self.size -= len(chunk)
        return chunk
