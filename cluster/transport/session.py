"""A session multiplexes requests, responses and one-way messages over a connection to a peer.

``fabric.py`` opens the connections, and decides which peers may connect.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from perdure.cluster.protocol.handshake import Failed
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import (
    GUEST,
    BadFrame,
    BadMessage,
    FrameDecoder,
    Message,
    Peer,
    Ping,
    Received,
    Request,
    UnloadedMessage,
    encode,
    replies_of,
)
from perdure.cluster.protocol.node_names import name_of
from perdure.cluster.transport.compression import Compressor
from perdure.cluster.transport.interface import Counters, DropReason, Respond, StreamHandler
from perdure.cluster.transport.network import FrameStream
from perdure.core import limits
from perdure.core.errors import PerdureError, ResponseLost, Unreachable
from perdure.core.invariant import invariant
from perdure.core.structured_logging import logger

log = logger("fabric")

# A peer is disconnected after this many silent ticks. Counting ticks rather than elapsed time
# prevents a node from dropping its peers after it was frozen itself.
FABRIC_SILENT_TICKS_MAX = 4
# An idle session carries a keep-alive every two ticks.
FABRIC_KEEP_ALIVE_TICKS = 2
# How long a session that is being replaced waits for outstanding responses.
FABRIC_DRAIN_MS = 250


_NUMBER_MAX = 0xFFFF_FFFF


OnResponse = Callable[[Any], None]
"""A callback that receives a request's response or a ``PerdureError``."""


class PendingRequest(msgspec.Struct):
    """A request that is waiting for its response."""

    on_response: OnResponse
    kind: type[Request[Any]]
    is_done: bool = False
    # True once any part of the request may have reached the network.
    is_sent: bool = False
    timer: asyncio.TimerHandle | None = None

    def end(self) -> None:
        """Stops waiting for a response. If the request is still queued, it won't be sent."""
        self.is_done = True
        if self.timer is not None:
            self.timer.cancel()

    def answer(self, response: Message | PerdureError) -> None:
        """Completes the request, and passes its response or error to ``on_response``.

        An exception from the callback is logged rather than raised.
        """
        self.end()
        try:
            self.on_response(response)
        except Exception as failure:  # bulkhead: a bug in the callback must not close the session
            log.error("fabric.response.failed", cause=failure, kind=self.kind.__name__)

    def fail(self, reason: str) -> None:
        """Fails the request with ``ResponseLost``, or with ``Unreachable`` if it wasn't sent."""
        self.answer((ResponseLost if self.is_sent else Unreachable)(reason))


class Outbox:
    """A stream's send queue, which coalesces queued messages into frames."""

    def __init__(self, stream: FrameStream, counters: Counters) -> None:
        self._stream = stream
        self._counters = counters
        self._queue: deque[tuple[bytes, PendingRequest | None, type[Message] | None]] = deque()
        self._delayed: deque[list[bytes]] = deque()  # moved to the queue once it is short
        self._is_scheduled = False
        self._drained: asyncio.Future[None] | None = None
        self._loop = asyncio.get_running_loop()
        self.queued_bytes = 0
        self.frames_written = 0
        self.is_closed = False
        self.compressor: Compressor | None = None
        stream.on_writable = self.flush

    def put(
        self,
        frames: list[bytes],
        pending: PendingRequest | None = None,
        one_way: type[Message] | None = None,
    ) -> None:
        """Queues an encoded message, and schedules a flush for the next loop iteration.

        For a one-way message, pass its class as ``one_way`` so that ``close`` can report it as
        dropped.
        """
        if self.is_closed:
            return
        size = sum(map(len, frames))
        invariant(
            size <= limits.FABRIC_MESSAGE_BYTES_MAX, "a message exceeds the size limit", size=size
        )
        for frame in frames:
            self._queue.append((frame, pending, one_way if frame is frames[-1] else None))
        self.queued_bytes += size
        self._counters.messages_sent += 1
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._send_scheduled)

    def put_when_drained(self, frames: list[bytes]) -> None:
        """Queues a message once the queue is below its high-water mark, preserving call order."""
        if self._delayed or self.queued_bytes > limits.FABRIC_QUEUE_BYTES_HIGH:
            self._delayed.append(frames)
        else:
            self.put(frames)

    def flush(self) -> None:
        """Writes queued messages for as long as the stream is writable."""
        while self._queue and self._stream.is_writable:
            if frame := self._take():
                if self.compressor is not None:
                    frame = self.compressor.compress(frame)
                self.frames_written += 1
                self._counters.frames_sent += 1
                self._counters.bytes_sent += len(frame)
                self._stream.write(frame)

    async def wait_drained(self) -> None:
        """Waits until the queue is below its high-water mark or closed."""
        while self.queued_bytes > limits.FABRIC_QUEUE_BYTES_HIGH and not self.is_closed:
            if self._drained is None:
                self._drained = self._loop.create_future()
            await asyncio.shield(self._drained)

    def close(self) -> list[type[Message]]:
        """Closes the queue, and returns the classes of the one-way messages that it drops."""
        dropped = [one_way for _, _, one_way in self._queue if one_way is not None]
        self.is_closed = True
        self._queue.clear()
        self._delayed.clear()
        self.queued_bytes = 0
        if self._drained is not None and not self._drained.done():
            self._drained.set_result(None)
        return dropped

    def _send_scheduled(self) -> None:
        self._is_scheduled = False
        self.flush()

    def _take(self) -> bytes:
        """Dequeues the next messages and concatenates them into one frame."""
        frames, size = list[bytes](), 0
        while self._queue and size < limits.FABRIC_FRAME_BYTES_TARGET:
            frame, pending, _ = self._queue.popleft()
            size += len(frame)
            if pending is not None:
                # The caller may have been told that the request had no effect, so it must not go
                # out now. A partly sent request must be completed, or the peer couldn't decode it.
                if pending.is_done and not pending.is_sent:
                    continue
                pending.is_sent = True
            frames.append(frame)
        self.queued_bytes -= size
        if self._delayed or self._drained is not None:
            self._refill()
        return frames[0] if len(frames) == 1 else b"".join(frames)

    def _refill(self) -> None:
        """Enqueues held-back messages and wakes ``wait_drained``, if the queue is short enough."""
        while self._delayed and self.queued_bytes <= limits.FABRIC_QUEUE_BYTES_HIGH:
            self.put(self._delayed.popleft())
        if self._drained is not None and self.queued_bytes <= limits.FABRIC_QUEUE_BYTES_HIGH:
            if not self._drained.done():
                self._drained.set_result(None)
            self._drained = None


class Handlers:
    """A node's message handlers, by message class."""

    def __init__(self) -> None:
        self.messages: dict[type[Message], Callable[[Peer, Any, Respond], None]] = {}
        self.streams: dict[type[Message], StreamHandler[Any]] = {}
        self.open_to_guests: set[type[Message]] = set()

    def handle(self, peer: Peer, message: Message, respond: Respond) -> PerdureError | None:
        """Passes a message to the handler registered for its class.

        Returns an error for the sender if no handler accepts the message, or if the handler raises.
        """
        kind = type(message)
        handler = self.messages.get(kind)
        if handler is None or (peer.node == GUEST and kind not in self.open_to_guests):
            return Unreachable(f"{kind.__name__} is not served by the requested node")
        try:
            handler(peer, message, respond)
        except PerdureError as failure:
            return failure
        except Exception as failure:  # bulkhead: a bug in a handler fails only its message
            log.error(
                "fabric.handler.failed",
                cause=failure,
                kind=kind.__name__,
                node=peer.node,
                node_name=name_of(peer.node),
            )
            return ResponseLost(
                f"the other node had an internal error while handling {kind.__name__}: see its log"
            )
        return None


class Session:
    """Exchanges messages with an authenticated peer until ``run`` returns.

    Large frames are compressed only if both ends have a ``compressor``.
    """

    def __init__(
        self,
        stream: FrameStream,
        peer: Peer,
        handlers: Handlers,
        counters: Counters,
        compressor: Compressor | None = None,
    ) -> None:
        self.peer = peer
        self._stream = stream
        self._handlers = handlers
        self._counters = counters
        self.outbox = Outbox(stream, counters)
        self._decoder = FrameDecoder()
        self._pending: dict[int, PendingRequest] = {}
        self._number = 0
        self._ticks_silent = 0
        self._ticks_stalled = 0
        self._frames_seen = 0  # at the last tick
        self.is_open = True
        self.end_reason = ""
        self.neighbours = frozenset[NodeId]()  # as announced by the peer
        self._announced: tuple[NodeId, ...] = ()
        self._is_draining = False
        self.frames_received = 0
        self._compressor = compressor
        if compressor is not None:
            self.outbox.put(encode(Ping(accepts_deflated=True)))

    @property
    def requests_waiting(self) -> int:
        return len(self._pending)

    @property
    def is_responsive(self) -> bool:
        """True if the session is open and no keep-alive is overdue."""
        return self.is_open and self._ticks_silent <= FABRIC_KEEP_ALIVE_TICKS

    def announce(self, neighbours: tuple[NodeId, ...]) -> None:
        """Sends this node's neighbours to the peer, unless it already knows them."""
        if neighbours != self._announced:
            self._announced = neighbours
            self.outbox.put(encode(Ping(neighbours=neighbours)))

    async def drain(self) -> None:
        """Makes ``request`` fail with ``Unreachable``, and waits briefly for earlier responses.

        Closing right away would leave the outcome of those requests unknown, and not all of them
        can be retried. Long polls are always pending, so the wait has a fixed length.
        """
        self._is_draining = True
        await asyncio.sleep(FABRIC_DRAIN_MS / 1000)

    async def run(self) -> None:
        """Handles incoming messages until the session ends.

        The caller must call ``fail_pending`` afterwards.
        """
        try:
            await self._stream.deliver_to(self._take)
            self.close("the connection was closed")
        except BadFrame as failure:
            self.close(f"the other node sent an invalid frame: {failure}")
        finally:
            self.close("closed by this node")

    def send(self, message: Message) -> None:
        """Queues a one-way message, or drops it if the session is closed.

        If the send queue overflows, this closes the session.
        """
        if self.is_open:
            self.outbox.put(encode(message), one_way=type(message))
            self._limit_queue()
        else:
            self._counters.drop(type(message), self.peer.node, DropReason.SESSION_ENDED)

    async def request(self, request: Request[Any], timeout_s: float) -> Any:
        """Sends a request and returns its response; see ``Transport.request``."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        if self.outbox.queued_bytes > limits.FABRIC_QUEUE_BYTES_HIGH:
            try:
                async with asyncio.timeout_at(deadline):
                    await self.outbox.wait_drained()
            except TimeoutError as failure:
                raise Unreachable(
                    f"node {name_of(self.peer.node)} is reading too slowly, and didn't accept the "
                    f"request within {timeout_s:g} s: check its load"
                ) from failure
        if not self.is_open or self._is_draining:
            raise Unreachable(
                f"the session to node {name_of(self.peer.node)} has ended and will be reopened"
            )
        future: asyncio.Future[Any] = loop.create_future()
        cancel = self.call(request, max(deadline - loop.time(), 0.0), partial(_settle, future))
        try:
            return await future
        finally:
            cancel()

    def call(
        self, request: Request[Any], timeout_s: float, on_response: OnResponse
    ) -> Callable[[], None]:
        """Sends a request, and later passes its response or error to ``on_response``.

        Returns a function that cancels the callback. This implements ``Transport.call``.
        """
        pending = PendingRequest(on_response, type(request))
        self._number += 1
        number = self._number
        self._pending[number] = pending
        self.outbox.put(encode(request, request=number), pending)
        self._limit_queue()
        if number == _NUMBER_MAX:
            self.close("the session has used up its request numbers")
        reason = f"node {name_of(self.peer.node)} sent no response within {timeout_s:g} s"
        pending.timer = asyncio.get_running_loop().call_later(
            timeout_s, self._fail_request, number, reason
        )
        return partial(self._cancel, number)

    def _cancel(self, number: int) -> None:
        if (pending := self._pending.pop(number, None)) is not None:
            pending.end()

    def _fail_request(self, number: int, reason: str) -> None:
        """Fails a request if it is still pending."""
        pending = self._pending.pop(number, None)
        if pending is not None:
            pending.fail(reason)

    def fail_pending(self) -> None:
        """Fails all pending requests. Call this after the session has closed."""
        requests, self._pending = self._pending, {}
        for request in requests.values():
            request.fail(
                f"the session to node {name_of(self.peer.node)} ended before the response: "
                f"{self.end_reason}"
            )

    def tick(self) -> None:
        """Runs the periodic keep-alive check.

        This sends a ping if the session is idle, and closes the session if the peer has sent
        nothing, or read nothing, for too long.
        """
        self._ticks_silent += 1
        if self._ticks_silent > FABRIC_SILENT_TICKS_MAX:
            self.close("the other node was silent for too long")
            return
        outbox = self.outbox
        if outbox.frames_written != self._frames_seen:
            self._frames_seen, self._ticks_stalled = outbox.frames_written, 0
        elif outbox.queued_bytes:
            self._ticks_stalled += 1
            if self._ticks_stalled > limits.FABRIC_STALL_TICKS_MAX:
                self._counters.slow_cut += 1
                self.close("the other node read nothing for too long")
        else:
            outbox.put(encode(Ping()))

    def close(self, reason: str) -> None:
        """Closes the session and drops any unsent messages, which makes ``run`` return.

        Further calls do nothing, so ``end_reason`` keeps the first reason given.
        """
        if self.is_open:
            self.is_open = False
            self.end_reason = reason
            for kind in self.outbox.close():
                self._counters.drop(kind, self.peer.node, DropReason.SESSION_ENDED)
            self._stream.close()

    def _limit_queue(self) -> None:
        if self.outbox.queued_bytes > limits.FABRIC_QUEUE_BYTES_MAX:
            self._counters.slow_cut += 1
            self.close("the other node reads more slowly than this node sends")

    def _take(self, frame: bytes) -> None:
        self._ticks_silent = 0
        self.frames_received += 1
        self._counters.bytes_received += len(frame)
        for received in self._decoder.messages(frame, self._compressor is not None):
            if not self.is_open:
                return
            message, request = received.message, received.request
            if isinstance(message, Ping):
                if message.accepts_deflated:
                    self.outbox.compressor = self._compressor
                if message.neighbours:
                    self.neighbours = frozenset(message.neighbours)
                continue
            self._counters.messages_received += 1
            if isinstance(message, BadMessage):
                self._on_unreadable(received, message)
            elif received.response_to:
                self._resolve(received.response_to, message)
            else:
                # One-way messages share a responder, so handlers can batch responses by session.
                respond = partial(self._respond, request) if request else self._send_back
                failure = self._handlers.handle(self.peer, message, respond)
                if failure is not None and request:
                    respond(failure)
                elif failure is not None:
                    self._counters.drop(type(message), self.peer.node, DropReason.NOT_HANDLED)

    def _respond(self, number: int, message: Message | PerdureError) -> None:
        if not self.is_open:
            return
        if isinstance(message, PerdureError):
            message = Failed.of(message)
        frames = encode(message, response_to=number)
        if (size := sum(map(len, frames))) > limits.FABRIC_MESSAGE_BYTES_MAX:
            # The size may depend on user data, so it must not end the session.
            kind = type(message).__name__
            lost = ResponseLost(
                f"the response {kind} is {size} bytes, which is too long for a message"
            )
            log.error(
                "fabric.handler.failed",
                cause=lost,
                kind=kind,
                node=self.peer.node,
                node_name=name_of(self.peer.node),
            )
            frames = encode(Failed.of(lost), response_to=number)
        # Many responses can become ready together. Overflowing the queue would close the session
        # and cause all of the requests to be retried.
        self.outbox.put_when_drained(frames)

    def _send_back(self, message: Message | PerdureError) -> None:
        if isinstance(message, Message):
            self.send(message)
            self.outbox.flush()  # The handler has already done its own batching.

    def _resolve(self, number: int, message: Message) -> None:
        pending = self._pending.pop(number, None)
        if pending is None:
            return  # The request has timed out or was cancelled.
        if isinstance(message, Failed):
            pending.answer(message.error())
        elif isinstance(message, replies_of(pending.kind)):
            pending.answer(message)
        else:
            pending.fail(
                f"the response to {pending.kind.__name__} has the wrong type: "
                f"{type(message).__name__}"
            )

    def _on_unreadable(self, received: Received, failure: BadMessage) -> None:
        """Handles an undecodable message, which usually indicates a version mismatch or a bug."""
        if isinstance(failure, UnloadedMessage) and not received.response_to:
            # The message merely has no handler yet.
            if received.request:
                self._respond(received.request, Unreachable(str(failure)))
            else:
                self._counters.drop(Message, self.peer.node, DropReason.NOT_HANDLED)
            return
        log.warning(
            "fabric.message.unreadable",
            node=self.peer.node,
            node_name=name_of(self.peer.node),
            reason=str(failure),
        )
        if received.request:
            reason = f"the other node can't read the request ({failure}): upgrade the older node"
            self._respond(received.request, Unreachable(reason))
        elif received.response_to:
            reason = f"the response can't be decoded: {failure}"
            self._fail_request(received.response_to, reason)


def _settle(future: "asyncio.Future[Any]", response: Any) -> None:
    if future.done():
        return
    if isinstance(response, PerdureError):
        future.set_exception(response)
    else:
        future.set_result(response)
