"""Buffers incoming request bodies, subject to the server-wide memory limit."""

from functools import partial

from perdure.web.exchange import Exchange
from perdure.web.server_state import ServerState

_CHUNK_BYTES_MIN = 1_024


class IncomingExchange:
    """An exchange with a request body that is still arriving."""

    __slots__ = ("_chunks", "exchange", "progress_at", "size")

    def __init__(self, exchange: Exchange, now: float) -> None:
        self.exchange = exchange
        self.size = 0
        self.progress_at = now
        self._chunks: list[bytes | bytearray] = []

    def add(self, data: bytes, now: float) -> None:
        """Appends a chunk of the body.

        Small chunks are merged, because their per-object overhead would far exceed their size.
        """
        self.size += len(data)
        self.progress_at = now
        chunks = self._chunks
        if not chunks or len(data) >= _CHUNK_BYTES_MIN:
            chunks.append(data)
        elif isinstance(last := chunks[-1], bytearray):
            last += data
        else:
            chunks.append(bytearray(data))

    def body(self) -> bytes:
        """Returns the complete body."""
        chunks = self._chunks
        if len(chunks) == 1 and isinstance(only := chunks[0], bytes):
            return only
        return b"".join(chunks)


class IncomingBodies:
    """The partially received request bodies on one connection, by stream."""

    def __init__(self, server: ServerState) -> None:
        self._server = server
        self._incoming: dict[int, IncomingExchange] = {}

    def __len__(self) -> int:
        return len(self._incoming)

    def all(self) -> list[IncomingExchange]:
        return list(self._incoming.values())

    def begin(self, stream: int, exchange: Exchange, now: float) -> None:
        self._incoming[stream] = IncomingExchange(exchange, now)

    def add(self, stream: int, data: bytes, now: float) -> None:
        """Appends a chunk, and enforces the body size limit and the server's memory limit."""
        server = self._server
        incoming = self._incoming.get(stream)
        if incoming is None:
            return
        incoming.add(data, now)
        server.receiving_bytes += len(data)
        if incoming.size > server.application.body_bytes_max:
            self.remove(stream)
            server.application.on_oversize(incoming.exchange, is_declared=False)
        elif server.receiving_bytes > server.limits.buffered_bytes_max:
            server.shed_request_bodies()

    def finish(self, stream: int) -> bool:
        """Passes a request to the application, now that its body is complete.

        If ``Exchange.hold`` was called, the request is passed on by ``Exchange.resume`` instead.
        Returns False if no body was being buffered, because it was streamed or rejected.
        """
        incoming = self.remove(stream)
        if incoming is None:
            return False
        exchange = incoming.exchange
        exchange.body = incoming.body()
        if exchange.is_held:
            exchange.on_resume = partial(self._pass_on, exchange)
        else:
            self._pass_on(exchange)
        return True

    def _pass_on(self, exchange: Exchange) -> None:
        # Look up the application now, because it may have been replaced while the request was held.
        self._server.application.on_exchange(exchange)

    def remove(self, stream: int) -> IncomingExchange | None:
        incoming = self._incoming.pop(stream, None)
        if incoming is not None:
            self._server.receiving_bytes -= incoming.size
        return incoming

    def clear(self) -> None:
        for stream in list(self._incoming):
            self.remove(stream)

    def reject_stalled(self, since: float) -> None:
        """Responds with 408 to each request whose body has been stalled since the given time."""
        for incoming in self.all():
            if incoming.progress_at < since:
                incoming.exchange.reject(408, "timed out while receiving the request body")
