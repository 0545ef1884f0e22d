"""Delays acknowledgements to a source until the backup contains the records' invocations.

An outbox deletes the rows that are acknowledged, and no client retries them. If they were deleted
before reaching the backup, losing the node's disk would lose their only copy.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from perdure.core.clock import Clock
from perdure.core.limits import SOURCE_HELD_MS_MAX, SOURCE_HELD_RECORDS_MAX
from perdure.core.timer import Timer

# How often to check the backup's progress while acknowledgements are waiting for it.
_CHECK_MS = 100


class _Held(NamedTuple):
    position: bytes
    lsn: int
    record_count: int
    deadline: float


class Acknowledgements:
    """Acknowledges positions in order, once they are backed up or have reached a limit.

    Args:
        is_awaiting_backup: Returns True if continuous backup has yet to save the given LSN.
    """

    def __init__(
        self,
        acknowledge: Callable[[bytes], None],
        is_awaiting_backup: Callable[[int], bool],
        clock: Clock,
    ) -> None:
        # The records that are waiting: record_count <= SOURCE_HELD_RECORDS_MAX.
        self.record_count = 0
        self._acknowledge = acknowledge
        self._is_awaiting_backup = is_awaiting_backup
        self._clock = clock
        self._held: deque[_Held] = deque()
        self._is_holding = True
        self._timer = Timer()

    def add(self, position: bytes, lsn: int, record_count: int) -> None:
        """Queues a position that the tables contain as of ``lsn``."""
        deadline = self._clock.monotonic() + SOURCE_HELD_MS_MAX / 1000
        self._held.append(_Held(position, lsn, record_count, deadline))
        self.record_count += record_count
        self._release_due()

    def stop_holding(self) -> None:
        """Acknowledges all current and future positions without waiting for the backup."""
        self._is_holding = False
        self._release_due()

    async def drain(self) -> None:
        """Waits until every position has been acknowledged."""
        while self._held:
            await asyncio.sleep(_CHECK_MS / 1000)
            self._release_due()

    def discard(self) -> None:
        """Leaves the waiting positions for the next reader to acknowledge."""
        self._timer.cancel()
        self._held.clear()
        self.record_count = 0

    def _release_due(self) -> None:
        while self._held and not self._can_hold(self._held[0]):
            held = self._held.popleft()
            self.record_count -= held.record_count
            self._acknowledge(held.position)
        if self._held:
            self._timer.start(_CHECK_MS / 1000, self._release_due)

    def _can_hold(self, held: _Held) -> bool:
        return (
            self._is_holding
            and self._is_awaiting_backup(held.lsn)
            and self.record_count <= SOURCE_HELD_RECORDS_MAX
            and self._clock.monotonic() < held.deadline
        )
