"""Publishes messages from a running step, so that readers see them immediately."""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from types import TracebackType
from typing import Any, NamedTuple, Protocol, Self

from perdure.core.entropy import SystemEntropy
from perdure.proto.stream_frames import Writer
from perdure.sdk.api.stream_requests import StreamClosed as StreamClosed
from perdure.sdk.api.stream_requests import StreamRequests
from perdure.sdk.errors import OutsideHandler, OutsideStep
from perdure.sdk.runtime.handler_attempt import is_in_handler
from perdure.sdk.runtime.payloads import UNCHANGED
from perdure.sdk.runtime.stream_address import HEADER, step_pieces
from perdure.sdk.runtime.stream_channel import StreamChannel
from perdure.sdk.serialization.untyped import encode_message

_BATCH_BYTES = 64 * 1024
_UNSTORED_BYTES_MAX = 1024 * 1024
_CONFIRMED_BYTES = 128 * 1024  # the server confirms messages at least this often
_ATTEMPTS_MAX = 1024
_ENTROPY = SystemEntropy()
_pieces: OrderedDict[str, set[str]] = OrderedDict()
_NO_INVOCATION = (
    "there is no running invocation to publish to. Call streams.open() in a step. If the step "
    "starts a thread, run the thread's function with `copy_context().run`. Streams require server "
    "0.3 or later"
)
stand_in_writer: "ContextVar[Callable[[], StreamWriter] | None]" = ContextVar(
    "stand_in_writer", default=None
)
"""A factory for the writers that ``open`` returns while a debugger runs a step on its own.

Such a step has no running invocation to publish to.
"""


class _Request(Protocol):
    @property
    def attempt_headers(self) -> Any: ...


class Context(Protocol):
    """A handler context from Restate's Python SDK."""

    def request(self) -> _Request: ...


def open(ctx: Context | None = None, *, piece: str = "", name: str = "") -> "StreamWriter":
    """Opens the current invocation's stream for writing. Call it from a step.

        @step
        async def answer(prompt: str) -> str:
            text = ""
            async with streams.open(piece="answer") as out:
                async for token in model.stream(prompt):
                    text += token
                    await out.send(token)
            return text

    Clients read the messages with ``Started.stream``. To publish from the handler itself, use
    ``stream``.

    Args:
        ctx: The handler's context, if you use Restate's Python SDK. Omit it otherwise.
        piece: A name for this step's output. If the step is retried, the new output replaces what
            the earlier attempt published under that name. By default, messages from failed attempts
            remain in the stream.
        name: The name of an additional stream. Defaults to the main stream.

    Raises:
        OutsideHandler: No invocation is running, or the server doesn't support streams.
        OutsideStep: You called this function from a handler rather than from a step.
        ValueError: You passed ``ctx``, and another step in this attempt has used the same
            ``piece``.
    """
    pieces = step_pieces.get()
    writer_id, tries = f"{_ENTROPY.bits(64):x}", 0
    if ctx is not None:
        found = ctx.request().attempt_headers.get(HEADER, "")
        piece = _claim(found, piece)
    elif is_in_handler():
        raise OutsideStep(
            "streams.open() must be called in a step, because a replay would publish the messages "
            "again. In a handler, use `await stream(...)`"
        )
    elif (stand_in := stand_in_writer.get()) is not None:
        return stand_in()
    else:
        found = pieces.find_address() if pieces is not None else ""
        if pieces is not None and piece:
            piece, tries = pieces.name(piece)
        elif pieces is not None:
            piece = pieces.name_unretracted(writer_id)
    if not found:
        raise OutsideHandler(_NO_INVOCATION)
    writer = Writer(writer_id, name, piece, tries)
    if ctx is not None or pieces is None:
        return StreamWriter(writer, lambda: found, lambda: None)
    home = pieces.streams.loop
    if home is None or home is asyncio._get_running_loop():
        opened = StreamWriter(writer, pieces.find_address, pieces.find_channel)
    else:
        opened = _WriterInThread(writer, pieces.find_address, pieces.find_channel, home)
    opened._payloads = pieces.payloads
    pieces.writers.append(opened)
    return opened


def _claim(attempt: str, piece: str) -> str:
    """Reserves the chunk name ``piece`` for one step, and returns the name.

    Names must be unique within an attempt. Otherwise, retrying one step would retract another
    step's output too. ``attempt`` is the attempt's stream URL.

    Raises ``ValueError`` if the name is already taken.
    """
    if piece:
        known = _pieces.setdefault(attempt, set())
        _pieces.move_to_end(attempt)
        if len(_pieces) > _ATTEMPTS_MAX:
            _pieces.popitem(last=False)
        if piece in known:
            raise ValueError(
                f"this invocation already has a piece {piece!r} in its stream. Use a different "
                f'piece name in each step, such as piece=f"{piece}-{{turn}}"'
            )
        known.add(piece)
    return piece


class _Batch(NamedTuple):
    """A batch of messages, numbered so that the server can discard duplicates."""

    sequence: int
    messages: bytes


class StreamWriter:
    """Publishes messages from a step. Create a writer with ``streams.open``.

    Messages are batched and sent in the background. The ``async with`` block doesn't exit until all
    messages have been stored. The step also waits for them before it completes.
    """

    def __init__(
        self,
        writer: Writer,
        find_address: Callable[[], str],
        find_channel: Callable[[], StreamChannel | None],
    ) -> None:
        self._writer = writer
        # These are callbacks because the URL and channel change if a later attempt adopts the step.
        self._find_address = find_address
        self._find_channel = find_channel
        self._payloads = UNCHANGED
        self._new: list[bytes] = []
        self._unsent: deque[_Batch] = deque()
        self._sent: deque[_Batch] = deque()  # sent over the channel, but not yet confirmed
        self._unstored_bytes = 0  # the total size of the three queues above
        self._unconfirmed_bytes = 0  # bytes sent since a confirmation was last requested
        self._sequence = 0
        self._channel: StreamChannel | None = None
        self._number = 0  # this writer's number in the channel
        self._is_refused = False  # true once the channel has rejected this writer
        self._is_push_due = False
        self._requests: StreamRequests | None = None
        self._sending: asyncio.Task[None] | None = None  # the task that sends over HTTP
        self._has_progress = asyncio.Event()
        self._is_closed = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            if error is None or isinstance(error, Exception):
                await self.flush()
        finally:
            self._close()

    async def close(self) -> None:
        """Flushes and closes the writer. You don't need this if you use ``async with``."""
        if not self._is_closed:
            await self.__aexit__(None, None, None)

    async def send(self, message: Any) -> None:
        """Queues a message for publishing. This only waits if the server has fallen behind.

        Args:
            message: A JSON-serializable value.

        Raises:
            StreamClosed: A later attempt of the invocation has taken over the stream.
            Unreachable: The server isn't responding.
        """
        data = encode_message(message)
        if self._payloads.covers_text:
            data = self._payloads.encode_message(data)
        self._check()
        self._new.append(data)
        self._unstored_bytes += len(data)
        if not self._is_push_due:
            self._push_soon()
        while self._unstored_bytes > _UNSTORED_BYTES_MAX:
            await self._wait()

    async def flush(self) -> None:
        """Waits until all messages have been stored. It raises the same errors as ``send``."""
        self._push(is_last=True)
        while self._new or self._unsent or self._sent:
            await self._wait()

    # --- Called by the channel ------------------------------------------------------------------

    def push(self) -> None:
        if self._is_push_due:
            self._push()

    def on_stored(self, sequence: int) -> None:
        while self._sent and self._sent[0].sequence <= sequence:
            self._forget(self._sent.popleft())
        self._has_progress.set()

    def on_refused(self) -> None:
        """Falls back to HTTP after the server has rejected this writer on the channel.

        Unconfirmed messages are sent again. If they are still rejected, the HTTP response gives the
        reason.
        """
        self._is_refused = True
        self.on_channel_end()

    def on_channel_end(self) -> None:
        self._channel = None
        self._unsent.extendleft(reversed(self._sent))
        self._sent.clear()
        if self._unsent:
            # A flush may be waiting for a confirmation that the old channel will never deliver.
            asyncio.get_running_loop().call_soon(lambda: self._push(is_last=True))

    # --- Private --------------------------------------------------------------------------------

    def _push_soon(self) -> None:
        self._is_push_due = True
        if self._channel is not None:
            self._channel.batcher.join(self.push)
        else:
            asyncio.get_running_loop().call_soon(self.push)

    def _push(self, *, is_last: bool = False) -> None:
        """Sends the buffered messages to the server.

        They go over the ``StreamChannel`` if one is available, and over HTTP otherwise. If
        ``is_last`` is true, the server is asked to confirm that they are stored.
        """
        self._is_push_due = False
        if self._sending is not None and not self._sending.done():
            return  # the running task will send them
        channel = self._usable_channel()
        self._gather()
        if channel is None:
            if self._unsent:
                self._sending = asyncio.create_task(self._send_requests())
            return
        writer = None
        if channel is not self._channel and self._unsent:
            self._channel, self._number = channel, channel.join(self)
            writer = self._writer
        while self._unsent:
            batch = self._unsent.popleft()
            self._sent.append(batch)
            self._unconfirmed_bytes += len(batch.messages)
            is_awaited = self._unconfirmed_bytes >= _CONFIRMED_BYTES
            if is_awaited or (is_last and not self._unsent):
                self._unconfirmed_bytes, is_awaited, is_last = 0, True, bool(self._unsent)
            channel.send(self._number, *batch, writer, is_awaited=is_awaited)
            writer = None
        if is_last and self._sent:
            channel.send(self._number, self._sent[-1].sequence, b"", None, is_awaited=True)

    def _usable_channel(self) -> StreamChannel | None:
        return None if self._is_refused else self._find_channel()

    def _gather(self) -> None:
        """Moves the buffered messages to the send queue, in numbered batches of limited size."""
        while self._new:
            count = size = 0
            for data in self._new:
                if count and size + len(data) > _BATCH_BYTES:
                    break
                count, size = count + 1, size + len(data)
            taken, self._new = self._new[:count], self._new[count:]
            self._unsent.append(_Batch(self._sequence, b",".join(taken)))
            self._unstored_bytes += count - 1  # commas
            self._sequence += 1

    def _forget(self, batch: _Batch) -> None:
        self._unstored_bytes -= len(batch.messages)

    async def _send_requests(self) -> None:
        """Sends the queued batches over HTTP, one request at a time.

        If a request fails and a ``StreamChannel`` has become available, the rest are sent over that
        channel.
        """
        if self._requests is None:
            self._requests = StreamRequests(self._writer, self._find_address)
        try:
            while self._unsent:
                batch = self._unsent[0]
                if not await self._requests.append(*batch, lambda: bool(self._usable_channel())):
                    self._sending = None
                    self._push(is_last=True)
                    return
                self._forget(self._unsent.popleft())
                self._has_progress.set()
                self._gather()
        finally:
            self._has_progress.set()

    async def _wait(self) -> None:
        """Waits until the server has stored another batch of messages, or an error occurs."""
        self._check()
        self._has_progress.clear()
        await self._has_progress.wait()
        self._check()

    def _check(self) -> None:
        """Re-raises any exception from the background task that sends messages over HTTP."""
        if self._sending is not None and self._sending.done():
            self._sending.result()

    def _close(self) -> None:
        self._is_closed = True
        if self._channel is not None:
            self._channel.leave(self._number)
        if self._sending is not None and not self._sending.cancel():
            self._sending.exception()  # marks it as retrieved, so that asyncio doesn't log it
        if self._requests is not None:
            self._requests.close()


class _WriterInThread(StreamWriter):
    """A writer for a step that runs its own event loop in a thread.

    Operations are forwarded to the worker's event loop, which owns the connection to the server.
    """

    def __init__(
        self,
        writer: Writer,
        find_address: Callable[[], str],
        find_channel: Callable[[], StreamChannel | None],
        home: asyncio.AbstractEventLoop,
    ) -> None:
        super().__init__(writer, find_address, find_channel)
        self._home = home

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self._run(super().__aexit__(kind, error, trace))

    async def send(self, message: Any) -> None:
        await self._run(super().send(message))

    async def flush(self) -> None:
        await self._run(super().flush())

    async def _run(self, work: Coroutine[Any, Any, None]) -> None:
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._home))
