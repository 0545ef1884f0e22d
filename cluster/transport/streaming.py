"""Streaming responses with credit-based flow control.

Each message stream has a dedicated network stream. The reader grants credit in bytes and the sender
waits when it runs out, so a slow reader delays only its own stream.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Any

from perdure.cluster.protocol.handshake import Failed
from perdure.cluster.protocol.message_codec import (
    BadFrame,
    Credit,
    FrameDecoder,
    Message,
    Peer,
    Request,
    StreamEnd,
    encode,
    replies_of,
)
from perdure.cluster.protocol.node_names import name_of
from perdure.cluster.transport.interface import Counters, StreamHandler
from perdure.cluster.transport.network import FrameStream
from perdure.cluster.transport.session import Outbox
from perdure.core.errors import PerdureError, Unreachable
from perdure.core.limits import MIB
from perdure.core.structured_logging import logger

log = logger("fabric")

# Flow control window: the bytes that a stream may send ahead of its receiver.
FABRIC_STREAM_CREDIT_BYTES = 1 * MIB


_GRANT_BYTES = FABRIC_STREAM_CREDIT_BYTES // 2
_NUMBER = 1  # the request number; each stream has just one request


async def receive_stream(
    stream: FrameStream, peer: Peer, request: Request[Any], counters: Counters
) -> AsyncGenerator[Any, None]:
    """Sends a streaming request over ``stream``, and yields the responses as they arrive.

    ``stream`` must be dedicated to this request, and is closed afterwards.

    Raises:
        Unreachable: The connection closed before the last response, or carried invalid data.
        PerdureError: The other node responded with this error.
    """
    outbox = Outbox(stream, counters)
    decoder = FrameDecoder()
    outbox.put(encode(request, request=_NUMBER))
    expected, consumed_bytes = replies_of(type(request)), 0
    try:
        while (frame := await stream.read()) is not None:
            counters.bytes_received += len(frame)
            consumed_bytes += len(frame)
            for received in decoder.messages(frame):
                message = received.message
                if isinstance(message, StreamEnd):
                    return
                counters.messages_received += 1
                if isinstance(message, Failed):
                    raise message.error()
                if not isinstance(message, expected):
                    raise BadFrame(f"unexpected {type(message).__name__}: {message}")
                yield message
            if consumed_bytes >= _GRANT_BYTES:
                outbox.put(encode(Credit(consumed_bytes)))
                consumed_bytes = 0
        raise Unreachable(
            f"the stream from node {name_of(peer.node)} ended too early: the connection was closed"
        )
    except BadFrame as failure:
        raise Unreachable(
            f"the stream from node {name_of(peer.node)} can't be decoded: {failure}"
        ) from failure
    finally:
        outbox.close()
        stream.close()


class StreamServer:
    """Serves one streaming request, sending responses only as fast as the peer reads them."""

    def __init__(self, stream: FrameStream, peer: Peer, counters: Counters) -> None:
        self._stream = stream
        self._peer = peer
        self._counters = counters
        self._outbox = Outbox(stream, counters)
        self._decoder = FrameDecoder()
        self._credit = FABRIC_STREAM_CREDIT_BYTES
        self._changed = asyncio.Event()

    async def run(self, handler_for: Callable[[type[Message]], StreamHandler[Any] | None]) -> None:
        """Serves the request until the reader closes the stream."""
        producer: asyncio.Task[None] | None = None
        try:
            while (frame := await self._stream.read()) is not None:
                self._counters.bytes_received += len(frame)
                for received in self._decoder.messages(frame):
                    message = received.message
                    if isinstance(message, Credit):
                        self._credit += message.bytes
                        self._changed.set()
                    elif isinstance(message, Request) and producer is None:
                        work = self._produce(handler_for(type(message)), message)
                        producer = asyncio.ensure_future(work)
                        producer.add_done_callback(self._on_produced)
                    else:
                        raise BadFrame(f"unexpected {type(message).__name__}: {message}")
        except BadFrame as failure:
            log.debug("fabric.stream.refused", node=self._peer.node, reason=str(failure))
        finally:
            self._outbox.close()
            self._stream.close()
            if producer is not None:
                producer.cancel()
                await asyncio.wait([producer])
                if not producer.cancelled():
                    producer.result()  # Propagate any invariant violation.

    def _on_produced(self, producer: "asyncio.Task[None]") -> None:
        if producer.cancelled() or producer.exception() is not None:
            self._stream.close()  # This stops ``run``, which re-raises any failure.

    async def _produce(self, handler: StreamHandler[Any] | None, request: Message) -> None:
        try:
            if handler is None:
                raise Unreachable(f"{type(request).__name__} is not served by the requested node")
            async with aclosing(handler(self._peer, request)) as items:
                async for item in items:
                    await self._put(item)
            self._outbox.put(encode(StreamEnd()))
        except PerdureError as failure:
            self._fail(failure)
        except Exception as failure:  # bulkhead: a bug in a handler fails only its stream
            log.error(
                "fabric.stream.failed",
                cause=failure,
                kind=type(request).__name__,
                node=self._peer.node,
                node_name=name_of(self._peer.node),
            )
            self._fail(
                Unreachable(
                    f"an internal error ended the stream of {type(request).__name__}: see the "
                    "other node's log"
                )
            )

    def _fail(self, failure: PerdureError) -> None:
        self._outbox.put(encode(Failed.of(failure), response_to=_NUMBER))

    async def _put(self, item: Message) -> None:
        while self._credit <= 0:
            self._changed.clear()
            await self._changed.wait()
        frames = encode(item, response_to=_NUMBER)
        self._credit -= sum(map(len, frames))
        self._outbox.put(frames)
