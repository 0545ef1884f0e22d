"""Connections that accept an attempt's output slowly or never answer it."""

from perdure.proto.frames import FrameReader, MessageType
from perdure.sdk.protocol import wire
from perdure.web.codec_interface import Headers
from perdure.web.request_stream import StreamFailure


class SlowServer:
    """Takes what an attempt sends only when ``take`` is called; implements ``StreamListener``."""

    def __init__(self) -> None:
        self.unread = 0
        self.kinds = list[int]()
        self._reader = FrameReader(1 << 30)

    def on_response(self, status: int, headers: Headers) -> None:
        assert status == 200

    def on_body(self, data: bytes) -> None:
        self.unread += len(data)
        self.kinds += [frame.type for frame in self._reader.feed(data)]

    def on_end(self) -> None:
        """Nothing is left to do."""

    def on_failed(self, failure: StreamFailure) -> None:
        raise AssertionError(failure)

    def on_writable(self) -> None:
        """Everything was written at once."""


class Sink:
    """A connection whose data gets lost. ``results``: proposed results of steps, by their id."""

    def __init__(self) -> None:
        self.results = dict[int, bytes]()
        self._reader = FrameReader(1 << 20)

    def write(self, data: bytes) -> None:
        for frame in self._reader.feed(data):
            if frame.type == MessageType.PROPOSE_RUN_COMPLETION:
                found = dict(wire.fields(frame.payload))
                self.results[found[1]] = found[14]

    def close(self) -> None:
        """Nothing is left to do."""
