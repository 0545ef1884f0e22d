"""Tails a stream as server-sent events, with backpressure from the client's connection."""

import asyncio
from collections.abc import Callable
from typing import ClassVar

import msgspec

from perdure.core import limits
from perdure.core.errors import OutcomeUnknown, PerdureError
from perdure.engine.commands.stream_commands import StreamResult
from perdure.node.ingress.event_stream import COMMENT, to_events
from perdure.node.streams.requests import Read, StreamResponse
from perdure.node.streams.stream_access import StreamAccess
from perdure.node.streams.stream_readers import Cancel, is_empty
from perdure.web.exchange import Exchange


class EventReader:
    """Sends a stream's data to one client as server-sent events.

    The response ends when the stream closes or a time limit is reached. If this node leads the
    stream's partition, new data is pushed to the reader. Otherwise, the reader long-polls the
    leader.
    """

    __slots__ = (
        "_access",
        "_at",
        "_cancel",
        "_cursor",
        "_ends_at",
        "_exchange",
        "_loop",
        "_on_end",
        "_request",
        "_sent_at",
        "_timer",
    )

    _latest: ClassVar[tuple[StreamResponse, str, bytes] | None] = None
    """A single-entry cache for ``_encode``, containing ``(response, cursor, encoded events)``."""

    def __init__(
        self,
        access: StreamAccess,
        exchange: Exchange,
        request: Read,
        cursor: str,
        on_end: Callable[["EventReader"], None],
    ) -> None:
        self._access = access
        self._exchange = exchange
        self._request = request
        self._cursor = cursor
        self._on_end = on_end
        self._at = request.at
        self._cancel: Cancel | None = None
        self._loop = asyncio.get_running_loop()
        self._ends_at = self._loop.time() + limits.STREAM_EVENTS_MS / 1000
        self._sent_at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def start(self, response: StreamResponse) -> None:
        """Sends the result of the first read to the client, and starts tailing the stream."""
        self._exchange.on_disconnect = self._stop
        self._exchange.on_writable = self._on_writable
        goes_on = self._take(response)
        if not self._exchange.is_finished:
            self._arm()
        if goes_on:
            self._next(is_pause=response.is_end)

    def finish(self) -> None:
        """Ends the response. The client can resume with a new request."""
        self._stop()
        self._exchange.end()

    def _stop(self) -> None:
        self._on_end(self)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._cancel is not None:
            self._cancel()
            self._cancel = None

    def _take(self, response: StreamResponse | PerdureError) -> bool:
        """Sends the result of a read to the client, and returns whether to keep reading.

        The HTTP response ends when the stream closes or the read fails. However, a read with an
        unknown outcome is retried if another node could take over as leader. If the client falls
        behind, reading pauses until the connection is writable again.
        """
        exchange = self._exchange
        if exchange.is_finished:
            return False
        # On an error or a stale offset, end the response. The client's next request reports why.
        if isinstance(response, PerdureError) or response.result != StreamResult.DONE:
            if isinstance(response, OutcomeUnknown) and self._access.has_other_leaders:
                # Retry with the next leader.
                self._cancel = self._loop.call_later(0, self._request_next).cancel
            else:
                self.finish()
            return False
        exchange.write(self._encode(response))
        self._sent_at = self._loop.time()
        self._at = response.at
        if response.is_closed:
            self.finish()
            return False
        if not exchange.is_writable:
            # Stop reading until _on_writable() reports that the client has caught up.
            self._cancel = None
            return False
        return True

    def _encode(self, response: StreamResponse) -> bytes:
        """Encodes a response as server-sent events.

        The same response often goes to many readers in a row, so the latest encoding is cached
        across all readers.
        """
        latest = EventReader._latest
        if latest is None or latest[0] is not response or latest[1] != self._cursor:
            latest = response, self._cursor, to_events(response, self._cursor)
            EventReader._latest = latest
        return latest[2]

    def _on_writable(self) -> None:
        if self._cancel is None and not self._exchange.is_finished:
            self._next(is_pause=False)

    def _next(self, *, is_pause: bool) -> None:
        """Arranges to receive more data from the stream.

        The reader subscribes if possible, and otherwise schedules a poll. ``is_pause`` delays that
        poll briefly, and is meant for a reader that has already caught up.
        """
        request = msgspec.structs.replace(self._request, at=self._at)
        self._cancel = self._access.follow(request, self._take)
        if self._cancel is None:
            pause = limits.STREAM_EVENT_PAUSE_MS / 1000 if is_pause else 0
            self._cancel = self._loop.call_later(pause, self._request_next).cancel

    def _request_next(self) -> None:
        """Long-polls the partition's leader for more data."""
        wait_ms = limits.STREAM_COMMENT_MS
        request = msgspec.structs.replace(self._request, at=self._at, wait_ms=wait_ms)
        self._cancel = _nothing
        cancel = self._access.submit(request, self._on_response)
        if self._cancel is _nothing:  # The callback didn't run synchronously.
            self._cancel = cancel

    def _on_response(self, response: StreamResponse | PerdureError) -> None:
        self._cancel = None
        if isinstance(response, StreamResponse) and is_empty(response):
            if not self._exchange.is_finished:
                self._next(is_pause=False)
        elif self._take(response):
            assert isinstance(response, StreamResponse)
            self._next(is_pause=response.is_end)

    def _arm(self) -> None:
        """Sets the timer for the next keep-alive comment or the time limit, whichever is first."""
        due = min(self._sent_at + limits.STREAM_COMMENT_MS / 1000, self._ends_at)
        self._timer = self._loop.call_at(due, self._on_time)

    def _on_time(self) -> None:
        now = self._loop.time()
        if now >= self._ends_at:
            self.finish()
            return
        if now >= self._sent_at + limits.STREAM_COMMENT_MS / 1000:
            self._sent_at = now
            if self._cancel is not None:  # Skip the keep-alive while the client is backed up.
                self._exchange.write(COMMENT)
                self._cancel()
                self._next(is_pause=False)  # A new read extends the stream's TTL.
        self._arm()


def _nothing() -> None:
    """A placeholder for the cancel function while a request is being submitted."""
