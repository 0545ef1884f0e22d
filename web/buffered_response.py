"""Buffers a complete response, for callers that don't need to stream it."""

import asyncio
from collections.abc import Callable

import msgspec

from perdure.web.codec_interface import Headers
from perdure.web.request_stream import RequestStream, StreamFailure, StreamListener


class WholeResponse(msgspec.Struct, frozen=True):
    status: int
    headers: Headers
    body: bytes


class Timeout(msgspec.Struct, frozen=True):
    """An inactivity timeout for a request.

    Attributes:
        seconds: How long to wait for the response to start, and then for each chunk.
        count_responses: Returns the total number of responses received by the client. A request
            waiting for a connection doesn't time out as long as this number grows.
    """

    seconds: float
    count_responses: Callable[[], int]


def timed_out(seconds: float) -> StreamFailure:
    return StreamFailure("timeout", f"the server didn't respond within {seconds:.3g} s")


async def fetch(
    open_stream: Callable[[StreamListener], RequestStream],
    body: bytes,
    bytes_max: int | None = None,
    silence: Timeout | None = None,
) -> WholeResponse | StreamFailure:
    """Sends a request, and returns the complete response or a failure.

    The request fails if the response body exceeds ``bytes_max``, or if there is no progress within
    the ``silence`` timeout. Cancelling the caller also cancels the request.
    """
    collector = _Collector(bytes_max)
    stream = collector.stream = open_stream(collector)
    stream.write(body)
    stream.end()
    if silence is not None:
        collector.watch(silence)
    try:
        return await collector.done
    finally:
        if collector.timer is not None:
            collector.timer.cancel()
        stream.reset()  # Does nothing if the stream has already ended.
        del collector.stream  # Break the reference cycle.


class _Collector:
    """A ``StreamListener`` that resolves a future with the complete response."""

    stream: RequestStream
    timer: asyncio.TimerHandle | None = None

    def __init__(self, bytes_max: int | None) -> None:
        self._bytes_max = bytes_max
        self.done: asyncio.Future[WholeResponse | StreamFailure] = (
            asyncio.get_running_loop().create_future()
        )
        self._status = 0
        self._headers: Headers = []
        self._body = bytearray()

    def watch(self, timeout: Timeout) -> None:
        """Starts a timer that fails the request if it makes no progress between two checks.

        The checks are ``timeout.seconds`` apart, so detecting a stall can take up to twice as long.
        """
        was_queued = self.stream.is_queued

        def progress() -> tuple[int, int, int]:
            return self._status, len(self._body), timeout.count_responses() if was_queued else 0

        def check(before: tuple[int, int, int]) -> None:
            if self.done.done():
                return
            if progress() == before:
                self._finish(timed_out(timeout.seconds))
            else:
                self.watch(timeout)

        self.timer = self.done.get_loop().call_later(timeout.seconds, check, progress())

    def on_response(self, status: int, headers: Headers) -> None:
        self._status, self._headers = status, headers

    def on_body(self, data: bytes) -> None:
        self._body += data
        if self._bytes_max is not None and len(self._body) > self._bytes_max:
            reason = f"the response is larger than {self._bytes_max} bytes"
            self._finish(StreamFailure("broken", reason))
            return
        self.stream.consumed(len(data))

    def on_end(self) -> None:
        self._finish(WholeResponse(self._status, self._headers, bytes(self._body)))

    def on_failed(self, failure: StreamFailure) -> None:
        self._finish(failure)

    def on_writable(self) -> None:
        """Does nothing, because the whole request body is written up front."""

    def _finish(self, result: WholeResponse | StreamFailure) -> None:
        if not self.done.done():
            self.done.set_result(result)
