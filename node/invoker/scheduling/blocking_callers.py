"""Suspends callers that hold a slot in the pool where the call that they await is queued.

Other callers keep their slots, because a limit on a handler also bounds the work that it delegates.
The queued call may be several calls away and in another partition, so the leader periodically
follows each idle caller's waits. Stale answers are harmless: suspending is always safe, and the
inactivity timeout frees any slot that the search misses.
"""

import asyncio
from collections import deque

from perdure.core.ids import InvocationId
from perdure.core.task_set import TaskSet
from perdure.core.timer import Timer
from perdure.engine.pools.rules import limit_of
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.pools import innermost_pools, path_of
from perdure.node.invoker.attempt_stream import AttemptStream
from perdure.node.invoker.scheduling.slot_reclaimer import CONTENDED_IDLE_MS_PER_ENTRY
from perdure.node.invoker.waits import WAITS_MAX, ReadWaits

CHECK_INTERVAL_S = 1
# Bounds a partition's work per interval. The next check continues with the remaining callers.
_READS_PER_INTERVAL_MAX = 500


class BlockingCallers:
    """Watches a partition's attempts that hold slots in pools."""

    def __init__(self, store: PartitionStore, read_waits: ReadWaits) -> None:
        self._store = store
        self._read_waits = read_waits
        self._loop = asyncio.get_running_loop()
        self._attempts = deque[AttemptStream]()
        self._reads = 0  # in the current interval
        self._is_scheduled = False  # by the timer, or by the caller of ``check_now``
        self._timer = Timer()
        self._tasks = TaskSet()

    def watch(self, attempt: AttemptStream) -> None:
        """Checks an attempt now, and then periodically until it ends."""
        self._attempts.append(attempt)
        # Each result of a fan-out resumes the caller, which mustn't idle for an interval each time.
        if self._is_due(attempt):
            self._tasks.start(self._check(attempt))
        if not self._is_scheduled:
            self._schedule()

    def check_now(self) -> bool:
        """Starts checking every idle attempt, and returns whether there are any.

        This is for virtual clocks, which jump past the timer. It ends the periodic checks.
        """
        self._timer.cancel()
        self._is_scheduled = True
        self._start_interval()
        idle = [each for each in self._attempts if each.can_suspend]
        for attempt in idle:
            self._tasks.start(self._check(attempt))
        return bool(idle)

    def stop(self) -> None:
        self._timer.cancel()
        self._tasks.cancel()

    def _schedule(self) -> None:
        self._is_scheduled = bool(self._attempts)
        if self._is_scheduled:
            self._timer.start(CHECK_INTERVAL_S, lambda: self._tasks.start(self._check_in_turn()))

    def _start_interval(self) -> None:
        self._reads = 0
        self._attempts = deque(each for each in self._attempts if not each.is_closed)

    async def _check_in_turn(self) -> None:
        self._start_interval()
        for _ in range(len(self._attempts)):
            if self._reads >= _READS_PER_INTERVAL_MAX:
                break
            self._attempts.rotate(-1)
            if self._is_due(attempt := self._attempts[-1]):
                await self._check(attempt)
        self._schedule()

    def _is_due(self, attempt: AttemptStream) -> bool:
        """Returns whether an attempt has been idle for longer than its replay would take."""
        replay_s = CONTENDED_IDLE_MS_PER_ENTRY * attempt.protocol.cursor / 1000
        return attempt.can_suspend and self._loop.time() >= attempt.last_activity + replay_s

    async def _check(self, attempt: AttemptStream) -> None:
        idle_since = attempt.last_activity
        assert attempt.flow is not None, "only members of pools are watched"
        pools = (pool for name in innermost_pools(attempt.flow) for pool in path_of(name))
        limited = {pool for pool in pools if limit_of(self._store.ruleset, pool) is not None}
        if not limited:
            return
        is_blocking = await self._is_waiting_for(attempt.session.id, limited)
        if is_blocking and attempt.can_suspend and attempt.last_activity == idle_since:
            attempt.suspend()

    async def _is_waiting_for(self, caller: InvocationId, pools: set[bytes]) -> bool:
        """Searches breadth-first for an awaited invocation that is queued in one of ``pools``."""
        seen, level = {caller}, [caller]
        while level:
            self._reads += len(level)
            waits = await self._read_waits(level)
            if any(pools.intersection(path_of(pool)) for pool in waits.pools):
                return True
            level = [id for id in dict.fromkeys(waits.invocations) if id not in seen]
            del level[WAITS_MAX - len(seen) :]
            seen.update(level)
        return False
