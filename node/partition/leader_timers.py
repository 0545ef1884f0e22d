"""Fires a leader's durable timers, and measures how overdue they are.

Each timer is stored either in a per-handler queue or in the partition's shared queue.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping

from perdure.core.clock import Clock
from perdure.core.ids import InvocationId
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.timer_table import is_queued
from perdure.node.invoker.invoker import Invoker
from perdure.node.partition.timer_queues import Overdue, TimerQueues
from perdure.node.partition.timers import Fire, TimerService, TimerWindow


class LeaderTimers:
    """Fires a partition's timers during one leader term.

    The expiry of retained results isn't handled here.
    """

    def __init__(
        self, store: PartitionStore, clock: Clock, fire: Fire, get_invoker: Callable[[], Invoker]
    ) -> None:
        self._clock = clock
        self._get_invoker = get_invoker
        self._queues = TimerQueues(store, self)
        self._queued = TimerService(self._queues, clock, fire)
        shared = store.timers.shared
        window = TimerWindow(lambda lower, limit: [key for key, _ in shared.scan(lower, limit)])
        self._shared = TimerService(window, clock, fire)
        self._started_at_ms: int | None = None

    def __len__(self) -> int:
        return len(self._queued) + len(self._shared)

    def start(self) -> None:
        self._started_at_ms = self._clock.now_ms()
        self._shared.start()
        self._queued.start()

    def stop(self) -> None:
        self._started_at_ms = None
        self._shared.stop()
        self._queued.stop()

    def add(self, key: bytes) -> None:
        """Schedules a newly stored timer."""
        (self._queued if is_queued(key) else self._shared).add(key)

    @property
    def next_at_ms(self) -> int | None:
        """The next time at which a timer may fire, or None if there is none."""
        times = (self._queued.next_at_ms, self._shared.next_at_ms)
        return min((at_ms for at_ms in times if at_ms is not None), default=None)

    def count_overdue(self) -> int:
        """Estimates the number of overdue timers in the per-handler queues."""
        return sum(queue.count for queue in self._overdue())

    def delay_ms(self) -> int:
        """Returns how overdue the oldest unfired timer is, across all queues.

        The result is 0 if no timer is overdue or the timers are stopped.
        """
        if self._started_at_ms is None:
            return 0
        now_ms = self._clock.now_ms()
        times = [queue.since_ms for queue in self._overdue()]
        return now_ms - min(now_ms, self._shared.next_at_ms or now_ms, *times)

    def count_waiting(self) -> Counter[str]:
        """Estimates, per service, how many due timers are held back by a handler's backlog."""
        waiting = Counter[str]()
        for queue in self._waiting():
            waiting[queue.handler.partition("/")[0]] += queue.count
        return waiting

    def longest_waits(self) -> Iterator[tuple[str, int]]:
        """Reports how long each handler's backlog has delayed its timers.

        Yields ``(handler, longest delay in ms)`` pairs, which complement ``Invoker.longest_waits``.
        Handlers are skipped if they have no delayed timers or no connected worker.
        """
        now_ms = self._clock.now_ms()
        for queue in self._waiting():
            if not self._get_invoker().lacks_worker(queue.handler):
                yield queue.handler, now_ms - max(queue.since_ms, self._started_at_ms or 0)

    def is_starting(self, id: InvocationId) -> bool:
        return self._get_invoker().is_starting(id)

    def sleeps_of(self, id: InvocationId) -> Mapping[int, int]:
        session = self._get_invoker().session_of(id)
        attempt = session.attempt if session is not None else None
        return attempt.protocol.timers if attempt is not None else {}

    def _overdue(self) -> Iterator[Overdue]:
        return self._queues.overdue() if self._started_at_ms is not None else iter(())

    def _waiting(self) -> Iterator[Overdue]:
        return (queue for queue in self._overdue() if queue.handler and not queue.has_deadlines)
