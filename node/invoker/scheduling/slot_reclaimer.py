"""Suspends idle attempts to free slots for queued invocations."""

import asyncio
from collections.abc import Callable, Mapping
from operator import attrgetter

from perdure.core.ids import InvocationId
from perdure.node.invoker.attempt_stream import AttemptStream
from perdure.node.invoker.capacity.fair_queue import SlotPool
from perdure.node.invoker.session.invocation_session import InvocationSession

# While invocations queue for slots, attempts that have waited this long are suspended. Each journal
# entry adds a millisecond, so that a replay always costs much less than the wait before it.
CONTENDED_IDLE_MS = 1_000
CONTENDED_IDLE_MS_PER_ENTRY = 1
# How often a partition with queued invocations looks for such attempts.
CONTENDED_CHECK_MS = 250


class SlotReclaimer:
    """Frees slots for queued invocations by suspending idle attempts.

    Only as many attempts as needed are suspended, starting with the one that has been idle longest.
    """

    def __init__(
        self,
        slots: SlotPool,
        sessions: Mapping[InvocationId, InvocationSession],
        count_queued: Callable[[], int],
    ) -> None:
        self._slots = slots
        self._sessions = sessions
        self._count_queued = count_queued
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None

    def watch(self) -> None:
        """Starts checking periodically for idle attempts. Call this when queueing an invocation.

        The checks stop once the queues are empty.
        """
        if self._timer is None:
            self._timer = self._loop.call_later(CONTENDED_CHECK_MS / 1000, self._check)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _check(self) -> None:
        self._timer = None
        queued = self._count_queued()
        if not queued:
            return
        self.watch()
        free = self._slots.count - (self._slots.acquired - self._slots.released)
        if free <= 0:  # otherwise the queue waits for something else
            for attempt in self._find_idle()[: queued - free]:
                attempt.suspend()

    def _find_idle(self) -> list[AttemptStream]:
        """Returns the attempts that have been idle long enough to suspend, longest idle first."""
        now = self._loop.time()
        idle = [
            attempt
            for session in self._sessions.values()
            if (attempt := session.attempt) is not None
            and attempt.can_suspend
            and (now - attempt.last_activity) * 1000
            >= CONTENDED_IDLE_MS + CONTENDED_IDLE_MS_PER_ENTRY * attempt.protocol.cursor
        ]
        return sorted(idle, key=attrgetter("last_activity"))
