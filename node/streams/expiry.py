"""Stream expiry, either after an idle period (TTL) or at a fixed time.

Reads extend a stream's TTL, but read times are held only in memory. A new leader therefore treats
its takeover as a read, so a stream may expire late but never early.
"""

import asyncio
from collections.abc import Callable
from heapq import heappop, heappush

from perdure.core.clock import Clock
from perdure.core.errors import PerdureError
from perdure.core.timer import Timer
from perdure.engine.commands.stream_commands import DeleteStream
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.streams import Stream, StreamState

_SCAN_COUNT = 512
_RETRY_MS = 1000


class StreamLifetimes:
    """Deletes a partition's expired streams while this node is the leader.

    ``delete`` is called to propose each deletion.
    """

    def __init__(
        self, store: PartitionStore, clock: Clock, delete: Callable[[DeleteStream], None]
    ) -> None:
        self._store = store
        self._clock = clock
        self._delete = delete
        self._loop = asyncio.get_running_loop()
        self._read_at: dict[bytes, int] = {}
        # A min-heap. Entries may be stale, so each deadline is recomputed when it comes due.
        self._deadlines: list[tuple[int, bytes]] = []
        self._scheduled: dict[bytes, int] = {}  # each stream's current entry in the heap
        self._timer = Timer()
        self._term = 0
        self._started_ms = 0

    def start(self) -> None:
        """Schedules the expiry of existing streams. Called when this node becomes the leader."""
        self._term += 1
        self._started_ms = self._clock.now_ms()
        self._find_all(b"", self._term)

    def stop(self) -> None:
        self._term += 1
        self._timer.cancel()
        self._deadlines.clear()
        self._scheduled.clear()
        self._read_at.clear()

    def find(self, key: bytes) -> Stream | None:
        """Looks up a stream. If it has expired, proposes its deletion and returns None."""
        stream = self._store.streams.get(key)
        if stream is None or stream.state == StreamState.DELETED:
            return stream
        deadline = self.deadline(key, stream)
        if deadline and deadline <= self._clock.now_ms():
            self._end(stream)
            return None
        return stream

    def note_read(self, key: bytes, stream: Stream) -> None:
        """Records a read, which restarts the stream's TTL."""
        if stream.spec.lifetime_ms:
            self._read_at[key] = self._clock.now_ms()

    def deadline(self, key: bytes, stream: Stream) -> int:
        """Returns the time at which a stream expires, or 0 if it never does."""
        spec = stream.spec
        if not spec.lifetime_ms:
            return spec.expires_at_ms
        used = max(stream.written_at_ms, self._read_at.get(key, self._started_ms))
        return used + spec.lifetime_ms

    def watch(self, key: bytes, stream: Stream) -> None:
        """Schedules an expiry check for a new or changed stream.

        Does nothing if the stream never expires, or if an existing check is due early enough.
        """
        deadline = self.deadline(key, stream)
        if deadline and (key not in self._scheduled or deadline < self._scheduled[key]):
            self._push(deadline, key)
            if self._deadlines[0][1] == key:
                self._schedule()

    def _push(self, deadline: int, key: bytes) -> None:
        self._scheduled[key] = deadline
        heappush(self._deadlines, (deadline, key))

    def _end(self, stream: Stream) -> None:
        self._delete(DeleteStream(stream.spec.name, stream.spec.number))

    def _schedule(self) -> None:
        self._timer.cancel()
        if self._deadlines:
            left_ms = self._deadlines[0][0] - self._clock.now_ms()
            self._timer.start(max(left_ms, 0) / 1000 + 0.001, self._on_deadline)

    def _on_deadline(self) -> None:
        now = self._clock.now_ms()
        for _ in range(_SCAN_COUNT):
            if not self._deadlines or self._deadlines[0][0] > now:
                break
            due, key = heappop(self._deadlines)
            if self._scheduled.get(key) != due:  # an earlier deadline replaced this one
                continue
            del self._scheduled[key]
            stream = self._store.streams.get(key)
            if stream is None or stream.state == StreamState.DELETED:
                self._read_at.pop(key, None)
                continue
            deadline = self.deadline(key, stream)
            if not deadline:  # a rerun has reopened it, or another stream has taken its name
                continue
            if deadline > now:
                self._push(deadline, key)
                continue
            try:
                self._end(stream)
            except PerdureError:  # the log is temporarily rejecting proposals
                self._push(now + _RETRY_MS, key)
        self._schedule()

    def _find_all(self, lower: bytes, term: int) -> None:
        """Schedules the expiry of all streams from key ``lower`` onwards.

        The scan yields to the event loop after each batch, and stops if ``term`` has ended.
        """
        if term != self._term:
            return
        rows = self._store.streams.scan(lower, _SCAN_COUNT)
        for key, stream in rows:
            self.watch(key, stream)
        if len(rows) == _SCAN_COUNT:
            self._loop.call_soon(self._find_all, self._store.streams.after(rows[-1][0]), term)
