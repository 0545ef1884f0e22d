"""Prevents a leader from starting attempts after another node may have replaced it.

A process that was paused for long still believes that it leads. Its commits fail, but it could call
a service and repeat steps that its successor has recorded. So attempts start only if leadership was
confirmed within the last ``FENCE_FRESH_MS``. Either a commit confirms it, as of the time when its
record was appended, or the replicas do when asked.

``FENCE_FRESH_MS`` is shorter than the silence after which other nodes declare this one dead, even
if its connections were reset. They decide faster only if its port is closed, and then the process
has ended.
"""

import asyncio
from collections import deque
from collections.abc import Callable

from perdure.cluster.log.segment_log import SegmentLog
from perdure.core.clock import Clock
from perdure.core.limits import FENCE_FRESH_MS
from perdure.core.task_supervisor import spawn_critical
from perdure.node.invoker.concurrency_limiter import QueuedStart
from perdure.node.partition.processor import Proposed

# How often the time of an append is recorded, to know what its commit confirms.
FENCE_SAMPLE_MS = 50
# Pause after replicas failed to confirm the leadership.
FENCE_RETRY_MS = 100


class Fence:
    """The fence for one term of a leader."""

    def __init__(self, segment_log: SegmentLog[Proposed], clock: Clock) -> None:
        self._log = segment_log
        self._clock = clock
        self._appended: deque[tuple[int, float]] = deque()  # sampled LSNs, and when appended
        self._confirmed_at = float("-inf")  # last time at which this node certainly led
        self._waiting: list[QueuedStart] = []
        self._confirming: asyncio.Task[None] | None = None

    def on_append(self) -> None:
        """Samples the time of an append. Call it before the record is appended."""
        now = self._clock.monotonic()
        if not self._appended or now - self._appended[-1][1] >= FENCE_SAMPLE_MS / 1000:
            self._appended.append((self._log.tail_lsn, now))

    def is_fresh(self) -> bool:
        """Returns True if leadership was confirmed recently enough to start attempts."""
        committed = self._log.committed_lsn
        while self._appended and self._appended[0][0] < committed:
            self._confirmed_at = max(self._confirmed_at, self._appended.popleft()[1])
        return self._clock.monotonic() - self._confirmed_at < FENCE_FRESH_MS / 1000

    def wait(self, start: Callable[[], None]) -> QueuedStart:
        """Calls ``start`` once leadership is confirmed. If that never happens, ``start`` is never
        called."""
        queued = QueuedStart(start)
        self._waiting.append(queued)
        if self._confirming is None:
            self._confirming = spawn_critical(self._confirm(), "fence")
        return queued

    def stop(self) -> None:
        """Ends the term: queued starts are dropped."""
        self._waiting.clear()
        if self._confirming is not None:
            self._confirming.cancel()

    async def _confirm(self) -> None:
        while not self.is_fresh() and not self._log.is_stopped:
            requested_at = self._clock.monotonic()
            if await self._log.confirm():
                self._confirmed_at = max(self._confirmed_at, requested_at)
            else:
                await asyncio.sleep(FENCE_RETRY_MS / 1000)
        self._confirming = None
        waiting, self._waiting = self._waiting, []
        for queued in waiting:
            queued.start()  # checks the fence again, and queues again if it is too late
