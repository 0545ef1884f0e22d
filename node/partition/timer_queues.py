"""Fair scheduling of due timers across per-handler queues.

When a timer becomes due, a small batch from its queue fires immediately. If more timers are due,
the queue is *behind*. Such queues are served round-robin. A queue misses its turn while the
invocations from its previous batch are waiting to start. A burst therefore stays in the ``timers``
table until the handler has capacity. Only each queue's read position (``head``) is kept in memory.

Invariants:

- A run's timers fire in order, except that its deadline may fire before overdue timers.
- Every stored timer is at or after its queue's ``head``, or in the record that is being applied.
"""

import heapq
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Protocol

import msgspec

from perdure.core.ids import InvocationId
from perdure.engine.tables.keys import split_timer_key, timer_key
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.timer_table import TIMER_KEY_BYTES, deadline_queue
from perdure.engine.tables.timers import TimerKind

# A handler that frees no capacity in this time isn't CPU-bound, so waiting longer wouldn't help.
# Its timers then fire anyway, and the invocations join its backlog.
ROOM_WAIT_MS_MAX = 30_000

_RECHECK_MS_MIN, _RECHECK_MS_MAX = 5, 1_000
_WATCHED_COUNT = 8  # sample size for the invocations woken in one turn
# Batch sizes for counting a burst for the metrics. They start small because most reads find nothing
# new.
_COUNT_READS = (4, 16, 64, 128, 256, 512)
# Limits on the sleeps of running attempts that can overtake a burst. Others wait for their turn.
_SLEEP_MS_MAX = 60_000
_SLEEPS_MAX = 1_024
_SLEEPS_PER_ATTEMPT_MAX = 256


class Attempts(Protocol):
    """The information that ``TimerQueues`` needs from the invoker to pace a burst of timers."""

    def is_starting(self, id: InvocationId) -> bool:
        """Returns whether an invocation is waiting for its attempt to start.

        A very long backlog isn't held in memory. Invocations in such a backlog don't count.
        """

    def sleeps_of(self, id: InvocationId) -> Mapping[int, int]:
        """Returns the wake-up time of each sleep in an invocation's running attempt.

        The keys are completion IDs. The mapping is empty if no attempt is running.
        """


class Overdue(msgspec.Struct, frozen=True):
    """Statistics of a queue that has a backlog of due timers."""

    # Empty until one of the queue's invocations has been looked up.
    handler: str
    # The estimated number of due timers. It lags at the start of a burst, and includes timers that
    # were deleted after they had been counted.
    count: int
    # When the oldest timer was due.
    since_ms: int
    has_deadlines: bool


class _Queue:
    """The in-memory state of one timer queue.

    ``visit_at_ms`` is the time of the next read, or None while the queue awaits its round-robin
    turn.
    """

    def __init__(self, head: bytes) -> None:
        self.name = head[TIMER_KEY_BYTES:]
        self.deadlines = deadline_queue(self.name)
        self.head = head
        self.visit_at_ms: int | None = None
        self.handler = ""
        self.watched: Sequence[InvocationId] = ()
        self.watched_since_ms = 0
        self.counted = 0
        self.counted_until = b""


class TimerQueues:
    """Chooses which due timers ``TimerService`` fires next.

    Each handler has its own queue. An instance lasts for one leadership term.
    """

    def __init__(self, store: PartitionStore, attempts: Attempts) -> None:
        self._store = store
        self._attempts = attempts
        self._queues: dict[bytes, _Queue] = {}
        self._behind: dict[bytes, _Queue] = {}
        self._schedule: list[tuple[int, bytes]] = []  # a heap, which may have outdated entries
        self._line: deque[_Queue] = deque()
        self._sleeps: list[bytes] = []  # a heap
        self._is_loaded = False

    def __len__(self) -> int:
        return len(self._queues) + len(self._sleeps)

    def add(self, key: bytes) -> bool:
        """Adds a timer that was just stored. Returns True if ``next_at_ms`` may now be earlier."""
        is_first = self._lower_head(key)
        if key[8] != TimerKind.SLEEP or _time_of(key) > self._store.time_ms + _SLEEP_MS_MAX:
            return is_first
        heapq.heappush(self._sleeps, key)
        if len(self._sleeps) > 2 * _SLEEPS_MAX:
            self._sleeps = heapq.nsmallest(_SLEEPS_MAX, self._sleeps)
        return is_first or self._sleeps[0] is key

    def put_back(self, keys: list[bytes]) -> None:
        """Undoes ``take_due`` after the log has rejected the proposal to fire the timers."""
        for key in keys:
            self._lower_head(key)

    def next_at_ms(self) -> int | None:
        """Returns when ``take_due`` should be called next, or None if there are no timers.

        The first call loads the head of each queue from the table.
        """
        if not self._is_loaded:
            self._is_loaded = True
            self.put_back(list(self._store.timers.heads()))
        if self._line:
            return 0
        if (queue := self._next_scheduled()) is None:
            self._sleeps.clear()
            return None
        assert queue.visit_at_ms is not None
        if self._sleeps:
            return min(queue.visit_at_ms, _time_of(self._sleeps[0]))
        return queue.visit_at_ms

    def take_due(self, now_ms: int, limit: int) -> list[bytes]:
        """Takes up to ``limit`` due timers, sharing the limit fairly between queues.

        Returns the timer keys in time order. The caller fires the timers with a log record. Before
        the next call, either that record must be applied or the keys must be passed to
        ``put_back``.
        """
        due: list[bytes] = []
        # Queues that are on time go first, but leave part of the record to the others.
        share = max(limit // 2, 1) if self._line else limit
        while len(due) < share and (queue := self._next_scheduled()) is not None:
            if queue.visit_at_ms is None or queue.visit_at_ms > now_ms:
                break
            queue.visit_at_ms = None
            if queue.name in self._behind:
                self._line.append(queue)
            else:
                due += self._take(queue, now_ms, min(max(limit // 8, 1), share - len(due)))
        sleeps = self._take_sleeps(now_ms, (limit - len(due) + 1) // 2)
        for _ in range(len(self._line)):
            if (capacity := limit - len(due) - len(sleeps)) <= 0:
                break
            due += self._take_turn(self._line.popleft(), now_ms, capacity)
        return sorted(sleeps.union(due))

    def overdue(self) -> Iterator[Overdue]:
        """Yields statistics for each queue that has a backlog of due timers."""
        for queue in self._behind.values():
            count, has_deadlines = max(queue.counted, 1), queue.name == queue.deadlines
            yield Overdue(queue.handler, count, _time_of(queue.head), has_deadlines)

    def _lower_head(self, key: bytes) -> bool:
        """Ensures that the timer ``key`` isn't skipped when its queue is read.

        Returns True if the queue had to be created or rewound.
        """
        queue = self._queues.get(key[TIMER_KEY_BYTES:])
        if queue is None:
            queue = self._queues[key[TIMER_KEY_BYTES:]] = _Queue(key)
        elif key >= queue.head:
            return False
        else:
            queue.head = key
            if queue.visit_at_ms is None:
                return True
        self._visit_at(queue, _time_of(key))
        return True

    def _visit_at(self, queue: _Queue, at_ms: int) -> None:
        queue.visit_at_ms = at_ms
        heapq.heappush(self._schedule, (at_ms, queue.name))
        if len(self._schedule) > 4 * len(self._queues):
            times = ((each.visit_at_ms, name) for name, each in self._queues.items())
            self._schedule = sorted((at, name) for at, name in times if at is not None)

    def _next_scheduled(self) -> _Queue | None:
        while self._schedule:
            at_ms, name = self._schedule[0]
            queue = self._queues.get(name)
            if queue is not None and queue.visit_at_ms == at_ms:
                return queue
            heapq.heappop(self._schedule)
        return None

    def _take(self, queue: _Queue, now_ms: int, limit: int) -> list[bytes]:
        """Takes up to ``limit`` due timers from a queue.

        If more timers are due, the queue waits for a round-robin turn. Otherwise, the queue is read
        again when its next timer is due. An empty queue is dropped.
        """
        keys = self._store.timers.read(queue.head, limit + 1)
        until_ms = now_ms
        # A timer must not fire ahead of an earlier deadline.
        if queue.name != queue.deadlines and (deadlines := self._queues.get(queue.deadlines)):
            until_ms = min(now_ms, _time_of(deadlines.head))
        due = [key for key in keys[:limit] if _time_of(key) <= until_ms]
        if len(due) < len(keys):
            queue.head = keys[len(due)]
            if _time_of(queue.head) <= now_ms:
                self._behind[queue.name] = queue
                self._line.append(queue)
                return due
            queue.counted, queue.counted_until = 0, b""
            self._visit_at(queue, _time_of(queue.head))
        else:
            del self._queues[queue.name]
        self._behind.pop(queue.name, None)
        return due

    def _take_turn(self, queue: _Queue, now_ms: int, limit: int) -> list[bytes]:
        """Takes the next batch of timers from a backlogged queue, if the handler is keeping up.

        This samples the invocations of the previous batch. If most are still waiting to start, the
        turn is postponed and the result is empty. After ``ROOM_WAIT_MS_MAX``, the batch is taken
        anyway.
        """
        is_crowded = 2 * sum(map(self._attempts.is_starting, queue.watched)) > len(queue.watched)
        waited_ms = now_ms - queue.watched_since_ms
        if is_crowded and 0 <= waited_ms < ROOM_WAIT_MS_MAX:
            self._count(queue, now_ms)
            delay_ms = min(max(waited_ms // 4, _RECHECK_MS_MIN), _RECHECK_MS_MAX)
            self._visit_at(queue, now_ms + delay_ms)
            return []
        due = self._take(queue, now_ms, limit)
        sample = [split_timer_key(key)[2] for key in due[:: len(due) // _WATCHED_COUNT + 1]]
        if due and not is_crowded and queue.name != queue.deadlines:
            queue.watched, queue.watched_since_ms = sample, now_ms
        if queue.name in self._behind:
            queue.counted -= sum(key <= queue.counted_until for key in due)
            self._count(queue, now_ms)
            if not queue.handler:
                rows = filter(None, map(self._store.invocations.get, sample))
                queue.handler = next((row.spec.target.handler_name() for row in rows), "")
        return due

    def _count(self, queue: _Queue, now_ms: int) -> None:
        """Updates ``queue.counted``, the estimate of due timers that is reported in metrics.

        Each call resumes where the last one stopped and reads a limited number of rows, so a large
        burst takes several calls to count.
        """
        if queue.counted_until < queue.head:
            queue.counted = 0
        first = max(queue.counted_until, queue.head)
        end = (now_ms + 1).to_bytes(8)
        for limit in _COUNT_READS:
            keys = [key for key in self._store.timers.read(first, limit) if key < end]
            queue.counted += sum(key > queue.counted_until for key in keys)
            queue.counted_until = first = max([queue.counted_until, *keys[-1:]])
            if len(keys) < limit:
                return

    def _take_sleeps(self, now_ms: int, limit: int) -> set[bytes]:
        """Takes due sleep timers out of turn to wake running attempts.

        A running attempt occupies a slot even while asleep, so it shouldn't wait for a backlog to
        clear. Returns at most ``limit`` timer keys.
        """
        due = set[bytes]()
        while self._sleeps and _time_of(self._sleeps[0]) <= now_ms and len(due) < limit:
            key = heapq.heappop(self._sleeps)
            queue = self._behind.get(key[TIMER_KEY_BYTES:])
            if queue is not None and key >= queue.head:
                pending = [each for each in self._sleeps_until(key, queue) if each not in due]
                if len(pending) > limit - len(due):
                    heapq.heappush(self._sleeps, key)
                due.update(pending[: limit - len(due)])
        return due

    def _sleeps_until(self, last: bytes, queue: _Queue) -> list[bytes]:
        """Returns an attempt's pending sleep timers, up to and including the timer key ``last``.

        Returns an empty list if the invocation's deadline is earlier than ``last``, or if the
        attempt has too many sleeps to check.
        """
        at_ms, _, id, _ = split_timer_key(last)
        row, sleeps = self._store.invocations.get(id), self._attempts.sleeps_of(id)
        if row is None or 0 < row.spec.deadline_ms < at_ms or len(sleeps) > _SLEEPS_PER_ATTEMPT_MAX:
            return []
        keys = (
            timer_key(wake_ms, TimerKind.SLEEP, id, number) + queue.name
            for number, wake_ms in sleeps.items()
        )
        pending = (key for key in keys if queue.head <= key <= last)
        return sorted(key for key in pending if self._store.timers.get(key) is not None)


def _time_of(key: bytes) -> int:
    return int.from_bytes(key[:8])
