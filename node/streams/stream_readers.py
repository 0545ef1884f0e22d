"""Serves stream reads on a partition's leader, including long polls and live tailing.

A reader requests the content after an offset, and gets a response either immediately or when the
stream changes. Nothing is buffered for slow readers, because they can catch up from the tables.
"""

import asyncio
from collections.abc import Callable

import msgspec

from perdure.core.errors import PerdureError
from perdure.core.limits import STREAM_EVENT_PAUSE_MS
from perdure.engine.commands.stream_commands import StreamOutcome, StreamResult
from perdure.engine.invocations.invocation_streams import OUTCOME_WORDS
from perdure.engine.outcomes import outcome_of
from perdure.engine.streams.chunks import standing
from perdure.engine.tables.invocations import Completed, unless_archived
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.streams import (
    JSON,
    Stream,
    StreamRewrite,
    StreamState,
    free_streams,
    split_stream_name,
    stream_key,
)
from perdure.node.streams.expiry import StreamLifetimes
from perdure.node.streams.item_reader import read_items
from perdure.node.streams.requests import List, Read, ReadInherited, StreamResponse, StreamSummary

Respond = Callable[[StreamResponse | PerdureError], None]
Cancel = Callable[[], None]

MISSING = StreamResponse(StreamResult.MISSING)
_PAUSE_SECONDS = STREAM_EVENT_PAUSE_MS / 1000
_EARLY_SECONDS = _PAUSE_SECONDS / 4
"""A delivery that is due within this time is made immediately, since writers batch too."""


def nothing() -> None:
    """Does nothing. Serves as the cancel function for a request that was answered immediately."""


class _Reader:
    """A long poll that is waiting for the stream to change."""

    __slots__ = ("request", "respond", "timer")

    def __init__(self, request: Read, respond: Respond) -> None:
        self.request = request
        self.respond = respond
        self.timer: asyncio.TimerHandle | None = None


Take = Callable[[StreamResponse | PerdureError], bool]
"""A callback that passes new content to a live reader. It returns False to stop the deliveries."""


ResponseCache = dict[tuple[StreamRewrite | None, bool], StreamResponse]
"""Lets readers at the same offset share one response. The key is ``(offset, Read.rewinds)``."""


class _Follower:
    """A reader that receives new content as it arrives, with a short pause between deliveries."""

    __slots__ = ("_loop", "_readers", "_take", "at", "key", "request", "rest", "taken_at")

    def __init__(self, readers: "StreamReaders", key: bytes, request: Read, take: Take) -> None:
        assert request.at is not None
        self._readers = readers
        self._loop = asyncio.get_running_loop()
        self._take = take
        self.key = key
        self.request = request
        # The offset up to which content has been delivered.
        self.at = request.at
        # The timer for a delivery that was deferred until the end of the pause.
        self.rest: asyncio.TimerHandle | None = None
        self.taken_at = 0.0

    def on_change(self, responses: "ResponseCache", stream: Stream | None = None) -> None:
        """Delivers any new content to the reader.

        The delivery is deferred if the previous one was too recent. ``responses`` is a cache shared
        with the stream's other readers. Passing the current row as ``stream`` saves a lookup.
        """
        now = self._loop.time()
        pause = self.taken_at + _PAUSE_SECONDS - now
        if pause > _EARLY_SECONDS:
            if self.rest is None:
                self.rest = self._loop.call_later(pause, self._on_rested)
            return
        if self.rest is not None:
            self.rest.cancel()
            self.rest = None
        at = self.at, self.request.rewinds
        response = responses.get(at)
        if response is None:
            response = self._readers.read_after(self.key, self.request, self.at, stream)
            responses[at] = response
        if is_empty(response):
            return
        self.at = response.at
        self.taken_at = now
        if not self._take(response):
            self.leave()
        elif not response.is_end:
            # The reader is still catching up, so skip the pause.
            self.taken_at = 0.0
            self.rest = self._loop.call_later(0, self._on_rested)

    def _on_rested(self) -> None:
        self.rest = None
        self.taken_at = 0.0
        self.on_change({})

    def fail(self, error: PerdureError) -> None:
        self.leave()
        self._take(error)

    def leave(self) -> None:
        """Stops deliveries and unregisters the reader."""
        if self.rest is not None:
            self.rest.cancel()
            self.rest = None
        self._readers.forget(self)


class StreamReaders:
    """Serves reads, and tracks the readers that are waiting for new content."""

    def __init__(self, store: PartitionStore, lifetimes: StreamLifetimes) -> None:
        self._store = store
        self._lifetimes = lifetimes
        self._loop = asyncio.get_running_loop()
        self._readers: dict[bytes, list[_Reader]] = {}
        self._followers: dict[bytes, dict[_Follower, None]] = {}

    @property
    def are_waiting(self) -> bool:
        """True if any reader is waiting for a change."""
        return bool(self._readers or self._followers)

    def stop(self, error: PerdureError) -> None:
        """Fails all waiting readers with ``error``."""
        readers, self._readers = self._readers, {}
        for waiting in readers.values():
            for reader in waiting:
                self._respond(reader, error)
        for follower in [each for group in self._followers.values() for each in group]:
            follower.fail(error)

    def follow(self, request: Read, take: Take) -> Cancel | None:
        """Tails a stream, calling ``take`` whenever content arrives.

        Returns a function that stops the deliveries, or None if tailing can't start. To start, the
        request must have an offset. In a forked stream, that offset must be past the inherited
        content.
        """
        key = stream_key(request.name)
        stream = self._find(key)
        inherited = stream.spec.inherited if stream is not None else ()
        if request.at is None or (inherited and request.at.position < inherited[-1].end):
            return None
        if stream is not None:
            self._lifetimes.note_read(key, stream)
        follower = _Follower(self, key, request, take)
        self._followers.setdefault(key, {})[follower] = None
        follower.taken_at = asyncio.get_running_loop().time()
        follower.on_change({})  # there may be more already
        return follower.leave

    def read_after(
        self, key: bytes, request: Read, at: StreamRewrite, stream: Stream | None
    ) -> StreamResponse:
        """Returns a live reader's next content, starting at the offset ``at``."""
        if stream is None or stream.outcome or stream.state == StreamState.FORKING:
            return self._read_response(key, request, at)
        return self._stream_response(stream, request, at)

    def forget(self, follower: _Follower) -> None:
        """Unregisters a live reader."""
        group = self._followers.get(follower.key)
        if group is not None:
            group.pop(follower, None)
            if not group:
                del self._followers[follower.key]

    def read(self, request: Read, respond: Respond) -> Cancel:
        key = stream_key(request.name)
        stream = self._find(key)
        if stream is not None:
            self._lifetimes.note_read(key, stream)
        if request.wait_ms and stream is not None and _is_at_end(stream, request.at):
            return self._wait(key, request, respond)
        response = self._read_response(key, request, request.at)
        if request.at is None and response.is_done:  # pin "now" to the current end before waiting
            request = Read(
                request.name, response.at, request.bytes_max, request.wait_ms, request.rewinds
            )
        if not request.wait_ms or not is_empty(response):
            respond(response)
            return nothing
        return self._wait(key, request, respond)

    def _wait(self, key: bytes, request: Read, respond: Respond) -> Cancel:
        reader = _Reader(request, respond)
        self._readers.setdefault(key, []).append(reader)

        def forget() -> None:
            if reader.timer is not None:
                reader.timer.cancel()
                reader.timer = None
            # `proceed` moves the readers that keep waiting to a new list.
            readers = self._readers.get(key, [])
            if reader in readers:
                readers.remove(reader)
                if not readers:
                    del self._readers[key]

        def give_up() -> None:
            forget()
            respond(self._read_response(key, request, request.at))

        reader.timer = self._loop.call_later(request.wait_ms / 1000, give_up)
        return forget

    def proceed(self, key: bytes, stream: Stream | None = None) -> None:
        """Wakes the readers of a stream that has changed.

        Passing the current row as ``stream`` saves a lookup. Omit the row if it may have expired or
        may belong to an earlier invocation.
        """
        responses: ResponseCache = {}
        if key in self._followers:
            for follower in tuple(self._followers[key]):
                follower.on_change(responses, stream)
        if key not in self._readers:
            return
        for reader in self._readers.pop(key):
            request = reader.request
            at = request.at, request.rewinds
            response = responses.get(at)
            if response is None:
                response = responses[at] = self._read_response(key, request, request.at)
            if is_empty(response):
                self._readers.setdefault(key, []).append(reader)
            else:
                self._respond(reader, response)

    @staticmethod
    def _respond(reader: _Reader, response: StreamResponse | PerdureError) -> None:
        if reader.timer is not None:
            reader.timer.cancel()
            reader.timer = None
        reader.respond(response)

    def _read_response(self, key: bytes, request: Read, at: StreamRewrite | None) -> StreamResponse:
        stream = self._find(key)
        if stream is None or stream.state == StreamState.FORKING:
            unpublished = self._unpublished(request.name)
            if unpublished is None:
                return MISSING
            if at is None or not at.position:
                return unpublished
            if request.rewinds:
                return msgspec.structs.replace(unpublished, rewound=0)
            return StreamResponse(StreamResult.BAD_OFFSET)
        return self._stream_response(stream, request, at)

    def _stream_response(
        self, stream: Stream, request: Read, at: StreamRewrite | None
    ) -> StreamResponse:
        if stream.state == StreamState.DELETED:
            return StreamResponse(StreamResult.DELETED)
        inherited = stream.spec.inherited
        begin = inherited[-1].end if inherited else 0
        position, rewound = stream.tail, -1
        if at is not None:
            position = at.position
            is_current = at.number == stream.breaks[-1].number and position <= stream.tail
            if not is_current and (stands := standing(stream, at)) < position:
                if not request.rewinds:
                    return StreamResponse(StreamResult.BAD_OFFSET)
                position = rewound = stands
            if begin <= position < stream.first:  # this range has been trimmed
                # Position 0 means the oldest content that is still available.
                if position > 0:
                    return StreamResponse(StreamResult.BAD_OFFSET)
                position = stream.first
        part, payload, end = None, b"", position
        if position < begin:
            part = next(each for each in inherited if position < each.end)
        else:
            payload, end = read_items(self._store, stream, position, stream.tail, request.bytes_max)
        is_end = part is None and end == stream.tail
        spec = stream.spec
        return StreamResponse(
            StreamResult.DONE,
            spec.content_type,
            StreamRewrite(stream.breaks[-1].number, end),
            is_end and stream.state == StreamState.CLOSED,
            is_end,
            position,
            payload,
            rewound,
            part,
            stream.outcome,
            spec.lifetime_ms,
            spec.expires_at_ms,
        )

    def read_inherited(self, request: ReadInherited) -> StreamResponse:
        stream = self._store.streams.get(stream_key(request.name))
        if stream is None:
            return MISSING
        position = max(request.position, stream.first)
        payload, end = read_items(self._store, stream, position, request.end, request.bytes_max)
        return StreamResponse(
            StreamResult.DONE,
            stream.spec.content_type,
            StreamRewrite(0, end),
            begin=position,
            payload=payload,
        )

    def describe(self, key: bytes, name: str = "") -> StreamResponse:
        stream = self._find(key)
        if stream is None or stream.state == StreamState.FORKING:
            return self._unpublished(name) or MISSING
        if stream.state == StreamState.DELETED:
            return StreamResponse(StreamResult.DELETED)
        return describe_outcome(StreamOutcome(StreamResult.DONE, stream))

    def list(self, request: List) -> list[StreamSummary]:
        owner = split_stream_name(request.prefix)
        prefix = stream_key(request.prefix) if owner is not None else free_streams(request.prefix)
        lower = prefix
        if request.after:
            lower = max(prefix, self._store.streams.after(stream_key(request.after)))
        summaries: list[StreamSummary] = []
        # Keep reading past hidden streams, because a short page means that there are no more.
        while len(summaries) < request.limit:
            rows = self._store.streams.scan(lower, request.limit - len(summaries))
            rows = [(key, stream) for key, stream in rows if key.startswith(prefix)]
            if not rows:
                break
            for key, stream in rows:
                if stream.state in (StreamState.OPEN, StreamState.CLOSED):
                    summaries.append(self._summarize(key, stream))
            lower = self._store.streams.after(rows[-1][0])
        return summaries

    def _summarize(self, key: bytes, stream: Stream) -> StreamSummary:
        spec = stream.spec
        return StreamSummary(
            spec.name,
            spec.content_type,
            stream.tail,
            stream.size,
            stream.state == StreamState.CLOSED,
            spec.created_at_ms,
            stream.written_at_ms,
            self._lifetimes.deadline(key, stream),
            stream.outcome,
        )

    def _unpublished(self, name: str) -> StreamResponse | None:
        """Returns an empty response for an invocation that hasn't written to its main stream.

        Returns None if ``name`` isn't the main stream of an existing invocation.
        """
        owner = split_stream_name(name)
        row = unless_archived(self._store.invocations.get(owner[0])) if owner is not None else None
        if owner is None or owner[1] or row is None:
            return None
        if not isinstance(row, Completed):
            return StreamResponse(StreamResult.DONE, JSON, is_end=True)
        outcome = OUTCOME_WORDS[outcome_of(row, self._store.results.get(owner[0]))]
        return StreamResponse(StreamResult.DONE, JSON, is_closed=True, is_end=True, outcome=outcome)

    def _find(self, key: bytes) -> Stream | None:
        """Returns the stream stored under ``key``, or None if it is missing or stale.

        A stream is stale if it has expired, or if it belongs to an earlier invocation with the same
        ID. For an expired stream, this also proposes deletion.
        """
        stream = self._lifetimes.find(key)
        if stream is None or not stream.outcome:
            return stream
        owner = split_stream_name(stream.spec.name)
        row = self._store.invocations.get(owner[0]) if owner is not None else None
        is_current = row is None or row.spec.accepted_lsn == stream.spec.accepted_lsn
        return stream if is_current else None


def _is_at_end(stream: Stream, at: StreamRewrite | None) -> bool:
    """Returns whether a reader has caught up with an open stream."""
    return (
        at is not None
        and stream.tail == at.position
        and stream.breaks[-1].number == at.number
        and stream.state == StreamState.OPEN
    )


def is_empty(response: StreamResponse) -> bool:
    """Returns whether a read succeeded but found nothing new.

    In that case, the reader can keep waiting.
    """
    has_news = response.payload or response.part or response.is_closed or response.rewound >= 0
    return response.is_done and not has_news


def describe_outcome(outcome: StreamOutcome) -> StreamResponse:
    """Builds the response to a request that modifies or describes a stream."""
    stream = outcome.stream
    if stream is None:
        return StreamResponse(outcome.result)
    spec = stream.spec
    return StreamResponse(
        outcome.result,
        spec.content_type,
        StreamRewrite(stream.breaks[-1].number, stream.tail),
        stream.state == StreamState.CLOSED,
        lifetime_ms=spec.lifetime_ms,
        expires_at_ms=spec.expires_at_ms,
        outcome=stream.outcome,
        epoch=outcome.epoch,
        sequence=outcome.sequence,
    )
