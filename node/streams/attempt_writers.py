"""Appends a running handler's messages to its streams.

The messages arrive in frames on the attempt's connection. A writer's first frame is handled like an
ordinary write request: it finds or creates the stream, and registers the writer. Later frames can
refer to that registration, so they are logged as smaller ``Extension`` entries.
"""

from collections.abc import Callable
from functools import partial
from typing import Protocol

import msgspec

from perdure.core.errors import BodyTooLarge, PerdureError
from perdure.core.ids import InvocationId, format_invocation_id
from perdure.core.limits import STREAM_REQUEST_BYTES_MAX
from perdure.engine.commands.stream_commands import Extension, Producer, StreamOutcome, StreamResult
from perdure.engine.tables.streams import JSON, stream_key
from perdure.node.streams.publisher import Addition, OnAppended
from perdure.node.streams.requests import StreamResponse, Write
from perdure.proto.raw_json import read_raw_items
from perdure.proto.stream_frames import Publication, Writer

OnStored = Callable[[bool], None]
"""A callback that receives whether the messages were stored."""

_STORED = (StreamResult.DONE, StreamResult.DUPLICATE)


class StreamAppends(Protocol):
    """The part of ``PartitionStreams`` that writers use."""

    def write_first(
        self, request: Write, attempt: int, respond: Callable[[StreamResponse | PerdureError], None]
    ) -> None:
        """Appends a writer's first messages, creating the stream if necessary."""
        ...

    def append(self, addition: Addition, on_done: OnAppended) -> None:
        """Queues an append, and calls ``on_done`` with its outcome."""
        ...

    def check_size(self, size: int, payload: bytes) -> None:
        """Raises ``BodyTooLarge`` if ``payload`` would take a stream over its size limit."""
        ...


class AttemptWriters:
    """Tracks the stream writers opened by an attempt, and appends their messages."""

    def __init__(self, appends: StreamAppends, invocation: InvocationId, attempt: int) -> None:
        self._appends = appends
        self._invocation = format_invocation_id(invocation)
        self._attempt = attempt
        self._writers: dict[int, _WriterState] = {}

    def publish(self, publication: Publication, on_stored: OnStored) -> None:
        """Appends a batch of messages from a handler.

        ``on_stored`` receives whether the messages were stored. An empty batch acts as a flush:
        ``on_stored`` is called once the writer's earlier batches have completed.
        """
        writer = publication.writer
        if writer is not None:
            state = self._writers[publication.number] = _WriterState(self._invocation, writer)
        elif publication.number in self._writers:
            state = self._writers[publication.number]
        else:
            on_stored(False)
            return
        if not publication.messages:
            state.when_stored(on_stored)
            return
        state.waiting += 1
        try:
            if len(publication.messages) > STREAM_REQUEST_BYTES_MAX:
                raise BodyTooLarge("the messages exceed the request size limit")
            count = count_messages(publication.messages)
            if writer is not None:
                self._introduce(state, publication, count, on_stored)
            else:
                self._extend(state, publication, count, on_stored)
        except (PerdureError, msgspec.DecodeError, UnicodeDecodeError):
            state.end(on_stored, False)  # the writer resends over HTTP, which reports the reason

    def _introduce(
        self, state: "_WriterState", publication: Publication, count: int, on_stored: OnStored
    ) -> None:
        """Appends a writer's first batch in this attempt, which also registers the writer."""
        writer = state.writer

        def on_response(response: StreamResponse | PerdureError) -> None:
            state.end(
                on_stored, isinstance(response, StreamResponse) and response.result in _STORED
            )

        write = Write(
            state.name,
            JSON,
            publication.messages,
            count,
            Producer(writer.id, 0, publication.sequence),
            chunk=writer.piece,
            tries=writer.tries,
            edition=writer.id,
        )
        self._appends.write_first(write, self._attempt, on_response)

    def _extend(
        self, state: "_WriterState", publication: Publication, count: int, on_stored: OnStored
    ) -> None:
        messages = publication.messages
        self._appends.check_size(state.stream_bytes, messages)
        extension = Extension(state.key, state.writer.id, publication.sequence, messages, count)
        self._appends.append(extension, partial(state.on_extended, on_stored))


class _WriterState:
    """Tracks a stream writer's pending and failed appends during one attempt."""

    def __init__(self, invocation: str, writer: Writer) -> None:
        self.writer = writer
        self.name = f"{invocation}/{writer.stream}" if writer.stream else invocation
        self.key = stream_key(self.name)
        # The stream's last known size, and the number of publications that aren't stored yet.
        self.stream_bytes = self.waiting = 0
        self._is_rejected = False
        self._on_stored: list[OnStored] = []

    def on_extended(self, on_stored: OnStored, outcome: StreamOutcome | PerdureError) -> None:
        is_stored = False
        if isinstance(outcome, StreamOutcome) and outcome.stream is not None:
            self.stream_bytes = outcome.stream.size
            is_stored = outcome.result in _STORED
        self.end(on_stored, is_stored)

    def end(self, on_stored: OnStored, is_stored: bool) -> None:
        """Marks one pending append as finished, and passes its result to ``on_stored``.

        If no others are pending, this also runs the callbacks registered with ``when_stored``.
        """
        self.waiting -= 1
        if not is_stored:
            self._is_rejected = True
        on_stored(is_stored)
        if self._on_stored and self.waiting == 0:
            callbacks, self._on_stored = self._on_stored, []
            for callback in callbacks:
                callback(not self._is_rejected)

    def when_stored(self, on_stored: OnStored) -> None:
        """Calls ``on_stored`` once no appends are pending, passing False if any has failed."""
        if self.waiting:
            self._on_stored.append(on_stored)
        else:
            on_stored(not self._is_rejected)


def count_messages(messages: bytes) -> int:
    """Validates and counts comma-separated JSON values.

    Raises:
        msgspec.DecodeError, UnicodeDecodeError: The values are malformed.
    """
    # Decoding to ``Raw`` doesn't validate UTF-8, so check that separately.
    if not messages.isascii():
        messages.decode()
    return len(read_raw_items(b"[%b]" % messages))
