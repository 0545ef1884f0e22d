"""A scan that starts queued invocations when a rule change frees up capacity.

It reads the pools of every scope, and proposes ``RefreshPools`` for pools with waiting invocations.
The scan request stays in the tables until the scan completes, so that a new leader can restart it.
"""

from collections.abc import Callable

from perdure.core.errors import PerdureError
from perdure.core.limits import POOL_SCAN_RETRY_MS
from perdure.core.timer import Timer
from perdure.engine.commands.actions import Outcome
from perdure.engine.commands.pool_commands import RefreshPools
from perdure.engine.invocations.pools import pools_with_waiting
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.timers import POOLS_TO_SCAN

Propose = Callable[[RefreshPools, Callable[[Outcome], None]], None]


class PoolScan:
    """A background scan that re-evaluates pools with waiting invocations after a rule change.

    An instance lasts for one leadership term, and proposes one ``RefreshPools`` record at a time.
    """

    def __init__(self, store: PartitionStore, propose: Propose) -> None:
        self._store = store
        self._propose = propose
        self._since_lsn = 0  # applied LSN when the scan started; 0 if none is running
        self._lower = b""
        self._timer = Timer()
        self._is_stopped = False

    def start(self) -> None:
        """Starts a scan if one has been requested and none is running."""
        if (
            not self._since_lsn
            and not self._is_stopped
            and self._store.sequences.get(POOLS_TO_SCAN)
        ):
            self._since_lsn, self._lower = self._store.applied_lsn, b""
            self._timer.start_soon(self._step)

    def stop(self) -> None:
        self._is_stopped = True
        self._timer.cancel()

    def _step(self) -> None:
        pools, lower = pools_with_waiting(self._store, self._lower)
        command = RefreshPools(pools, 0 if lower else self._since_lsn)
        try:
            self._propose(command, lambda _: self._continue_at(lower))
        except PerdureError:
            self._timer.start(POOL_SCAN_RETRY_MS / 1000, self._step)

    def _continue_at(self, lower: bytes) -> None:
        self._lower = lower
        if self._is_stopped:
            return
        if lower:
            self._timer.start_soon(self._step)
        else:
            self._since_lsn = 0
            self.start()  # rules may have changed during the scan
