"""Leader fencing: prevents a leader that may have been replaced from starting attempts.

A process that wakes from a long pause still believes that it is the leader. Its commits would fail,
but it could call a service and repeat steps that its successor has already recorded. Attempts
therefore start only if leadership was confirmed within the last ``FENCE_FRESH_MS``. A committed
record proves that this node was the leader when the record was appended. Without a recent commit,
the fence asks the replicas for confirmation.

This is safe because other nodes wait longer than ``FENCE_FRESH_MS`` to declare a leader dead, even
after a connection reset. They act sooner only if the leader's port is closed, which means that the
process has exited.
"""

import asyncio
from collections import deque
from collections.abc import Callable

from perdure.cluster.log.segment_log import SegmentLog
from perdure.core.clock import Clock
from perdure.core.limits import FENCE_FRESH_MS
from perdure.core.task_supervisor import spawn_critical
from perdure.node.invoker.capacity.concurrency_limiter import QueuedStart
from perdure.node.partition.processor import Proposed

# How often append times are sampled. A commit confirms leadership as of the sampled time.
FENCE_SAMPLE_MS = 50
# Retry delay after the replicas fail to confirm leadership.
FENCE_RETRY_MS = 100


class Fence:
    """Holds back new attempts unless this node's leadership has been confirmed recently."""

    def __init__(self, segment_log: SegmentLog[Proposed], clock: Clock) -> None:
        self._log = segment_log
        self._clock = clock
        self._appended: deque[tuple[int, float]] = deque()  # sampled (LSN, append time) pairs
        self._confirmed_at = float("-inf")  # when this node was last known to be the leader
        self._waiting: list[QueuedStart] = []
        self._confirming: asyncio.Task[None] | None = None

    def on_append(self) -> None:
        """Notes the time at which the next record is appended.

        If the record commits, this node must still have been the leader at that time. Call this
        just before the append. At most one record is sampled per ``FENCE_SAMPLE_MS``.
        """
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
        """Asks the replicas to confirm leadership, and then calls ``start``.

        ``start`` is also called if the log stops before confirmation, so the callback must check
        ``is_fresh`` again. Returns a handle for cancelling the wait.
        """
        queued = QueuedStart(start)
        self._waiting.append(queued)
        if self._confirming is None:
            self._confirming = spawn_critical(self._confirm(), "fence")
        return queued

    def stop(self) -> None:
        """Discards the callbacks passed to ``wait``, and cancels any confirmation in progress."""
        self._waiting.clear()
        if self._confirming is not None:
            self._confirming.cancel()

    async def _confirm(self) -> None:
        while not self.is_fresh() and not self._log.is_stopped:
            # Use the time of the request, because the response may be arbitrarily delayed.
            requested_at = self._clock.monotonic()
            if await self._log.confirm():
                self._confirmed_at = max(self._confirmed_at, requested_at)
            else:
                await asyncio.sleep(FENCE_RETRY_MS / 1000)
        self._confirming = None
        waiting, self._waiting = self._waiting, []
        for queued in waiting:
            queued.start()  # This rechecks the fence, and requeues if it has gone stale.
