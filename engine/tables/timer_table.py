"""Stores a partition's timers in time-ordered queues. Retention timers are stored separately.

| table | key | row |
| --- | --- | --- |
| ``handler_timers`` | queue, time, kind, id, number | ``accepted_lsn`` of the invocation |
| ``timers`` | time, kind, id, number | ``accepted_lsn`` of the invocation |

Since apply version ``HANDLER_TIMERS``, each handler has two queues: one for deadlines and one for
all other timers. The ``timers`` table is the *shared queue*, which holds pool timers. Runs from
before that version also keep using the shared queue, so upgrading doesn't move or reorder timers.

Commands and actions identify a timer by the key from ``timer_key()``. If the timer is in a
per-handler queue, the queue's id is appended to that key.
"""

from collections.abc import Iterator
from functools import lru_cache
from heapq import merge
from itertools import islice
from zlib import crc32

from perdure.core.ids import InvocationId
from perdure.engine.commands.apply_version import HANDLER_TIMERS
from perdure.engine.tables.invocations import Spec
from perdure.engine.tables.keys import after_prefix, timer_key
from perdure.engine.tables.table_rows import Layers, Rows, TableId
from perdure.engine.tables.timers import SHARED_TIMERS_UNTIL, TimerKind

TIMER_KEY_BYTES = 37

_QUEUE_BYTES = 3
_NUMBER_OFFSET = 33
# Numbers are usually small. Storing them in one byte makes up for the bytes of the queue.
_LONG_NUMBER = b"\xff"
_SHORT_NUMBER_PADDING = bytes(3)
_HANDLERS_CACHED = 1024


class TimerTable:
    """Stores timers, routing each key to either a per-handler queue or the shared queue."""

    def __init__(self, store: Layers, sequences: Rows[int]) -> None:
        self._store = store
        self._sequences = sequences
        self._queued: Rows[int] = Rows(store, TableId.HANDLER_TIMERS, int)
        self.shared: Rows[int] = Rows(store, TableId.TIMERS, int)

    def begin_queues(self, lsn: int) -> None:
        """Switches to per-handler queues for runs accepted at or after ``lsn``.

        Earlier runs keep using the shared queue, so that their existing timers can still be found.
        If that queue is empty, all runs switch immediately.
        """
        if self.shared.scan(b"", 1):
            self._sequences.put(SHARED_TIMERS_UNTIL, lsn)

    def key_of(
        self, at_ms: int, kind: TimerKind, id: InvocationId, spec: Spec, number: int = 0
    ) -> bytes:
        """Returns the key that identifies one of an invocation's timers.

        The key ends with the id of the handler's queue, unless the timer is in the shared queue.
        """
        key = timer_key(at_ms, kind, id, number)
        if self._store.apply_version < HANDLER_TIMERS:
            return key
        until_lsn = self._sequences.get(SHARED_TIMERS_UNTIL)
        # A deadline outlives its run, so a later run can have one in the shared queue.
        if until_lsn and (spec.accepted_lsn < until_lsn or self.shared.get(key) is not None):
            return key
        return key + _queue_of(spec.target.service, spec.target.handler, kind is TimerKind.DEADLINE)

    def deadline_key(self, id: InvocationId, spec: Spec) -> bytes:
        return self.key_of(spec.deadline_ms, TimerKind.DEADLINE, id, spec)

    def start_key(self, id: InvocationId, spec: Spec) -> bytes:
        return self.key_of(spec.execute_at_ms, TimerKind.START, id, spec)

    def get(self, key: bytes) -> int | None:
        return self._queued.get(_encode(key)) if is_queued(key) else self.shared.get(key)

    def put(self, key: bytes, accepted_lsn: int) -> None:
        if is_queued(key):
            self._queued.put(_encode(key), accepted_lsn)
        else:
            self.shared.put(key, accepted_lsn)

    def delete(self, key: bytes) -> None:
        if is_queued(key):
            self._queued.delete(_encode(key))
        else:
            self.shared.delete(key)

    def heads(self) -> Iterator[bytes]:
        """Yields the key of the earliest timer in each per-handler queue."""
        lower = b""
        while rows := self._queued.scan(lower, 1):
            yield decode_stored_key(rows[0][0])
            lower = after_prefix(rows[0][0][:_QUEUE_BYTES])

    def read(self, first: bytes, limit: int) -> list[bytes]:
        """Returns up to ``limit`` timer keys from one handler queue, starting at ``first``."""
        queue = first[TIMER_KEY_BYTES:]
        rows = self._queued.scan(_encode(first), limit)
        return [decode_stored_key(key) for key, _ in rows if key[:_QUEUE_BYTES] == queue]

    def earliest(self, limit: int) -> list[bytes]:
        """Returns the keys of the ``limit`` earliest timers across all queues."""
        shared = [key for key, _ in self.shared.scan(b"", limit)]
        return list(islice(merge(shared, *(self.read(key, limit) for key in self.heads())), limit))


def is_queued(key: bytes) -> bool:
    """Returns whether a timer key ends with the id of a handler's queue."""
    return len(key) > TIMER_KEY_BYTES


def deadline_queue(queue: bytes) -> bytes:
    """Returns the id of a handler's deadline queue, given the id of either of its queues."""
    return queue[:-1] + bytes((queue[-1] | 1,))


def decode_stored_key(stored: bytes) -> bytes:
    """Converts a key from the ``handler_timers`` table to the form that commands and actions use.

    The queue id moves from the front to the end, and the timer's number is expanded to four bytes.
    """
    end = _QUEUE_BYTES + _NUMBER_OFFSET
    number = stored[end + 1 :] or _SHORT_NUMBER_PADDING + stored[end:]
    return stored[_QUEUE_BYTES:end] + number + stored[:_QUEUE_BYTES]


def _encode(key: bytes) -> bytes:
    number = key[_NUMBER_OFFSET:TIMER_KEY_BYTES]
    is_short = number < _SHORT_NUMBER_PADDING + _LONG_NUMBER
    stored_number = number[-1:] if is_short else _LONG_NUMBER + number
    return key[TIMER_KEY_BYTES:] + key[:_NUMBER_OFFSET] + stored_number


@lru_cache(maxsize=_HANDLERS_CACHED)
def _queue_of(service: str, handler: str, has_deadlines: bool) -> bytes:
    """Returns the 3-byte id of a handler's timer queue.

    The first 23 bits are a hash of the handler's name. The last bit is 1 for the deadline queue,
    and 0 for the other queue. If two names collide, the handlers harmlessly share their queues.
    """
    digest = crc32(f"{service}/{handler}".encode())
    return (digest >> 9 << 1 | has_deadlines).to_bytes(_QUEUE_BYTES)
