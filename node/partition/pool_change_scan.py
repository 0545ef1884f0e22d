"""A scan that moves waiting invocations to their handlers' current pools.

Without it, an invocation would wait for its old pool first, and move only when it was about to run.
The tables record which pools the last complete scan used, so a new leader scans only if they differ
from the current ones.
"""

from collections.abc import Callable

from perdure.core.errors import PerdureError
from perdure.core.ids import InvocationId
from perdure.core.limits import POOL_SCAN_RETRY_MS
from perdure.core.timer import Timer
from perdure.engine.commands.actions import Outcome
from perdure.engine.commands.apply_version import POOL_CHANGES
from perdure.engine.commands.pool_commands import ChangePools, PoolChange
from perdure.engine.tables.invocations import Completed, Invoked, Status, split_status_key
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.timers import POOLS_DIGEST
from perdure.node.registry.current_pools import CurrentPools

Propose = Callable[[ChangePools, Callable[[Outcome], None]], None]

# A step reads this many invocations and then pauses, so that a backlog doesn't delay other work.
PAGE_COUNT = 50
_PAUSE_MS = 50
# Running invocations are checked again at this interval, since they can move only between attempts.
_REVISIT_MS = 1_000
_REVISITS_MAX = 10_000
_INCOMPLETE = 1  # No digest is odd.


class PoolChangeScan:
    """A background scan that proposes ``ChangePools`` after any handler's pools have changed.

    An instance lasts for one leadership term, and proposes one record at a time. Invocations of the
    same status move in order of creation, which preserves their order in the queue.
    """

    def __init__(
        self, store: PartitionStore, current: Callable[[], CurrentPools | None], propose: Propose
    ) -> None:
        self._store = store
        self._current = current
        self._propose = propose
        self._is_started = False
        self._is_busy = False
        self._digest: int | None = None  # of the pools that the scan in progress is for
        self._lower: bytes | None = None  # in ``statuses``, or None once the end has been reached
        self._revisits: list[InvocationId] = []
        self._timer = Timer()

    def start(self) -> None:
        self._is_started = True
        self.update()

    def stop(self) -> None:
        self._is_started = False
        self._timer.cancel()

    def update(self) -> None:
        """Starts a scan if the pools have changed since the last one."""
        if self._is_started and not self._is_busy and self._find_due() is not None:
            self._is_busy = True
            self._timer.start_soon(self._step)

    def _find_due(self) -> CurrentPools | None:
        current, scanned = self._current(), self._store.sequences.get(POOLS_DIGEST) or 0
        return current if current is not None and current.digest != scanned else None

    def _step(self) -> None:
        store, current = self._store, self._find_due()
        if current is None:
            self._is_busy, self._digest = False, None
            return
        if store.apply_version < POOL_CHANGES:
            self._continue_in(POOL_SCAN_RETRY_MS)
            return
        if current.digest != self._digest:
            self._digest, self._lower, self._revisits = current.digest, b"", []
        position = self._lower, [*self._revisits]
        changes = tuple(filter(None, (self._visit(current, id) for id in self._next_page())))
        if changes and not current.has_limits(store.ruleset.version):
            self._lower, self._revisits = position
            self._continue_in(POOL_SCAN_RETRY_MS)
            return
        is_at_end = self._lower is None and not changes
        if is_at_end and not self._revisits:
            self._record(ChangePools((), current.digest), 0)
            return
        pause_ms = _REVISIT_MS if is_at_end else _PAUSE_MS
        # The old digest must go even if nothing moves here, because the invoker moves calls too.
        if changes or store.sequences.get(POOLS_DIGEST) != _INCOMPLETE:
            self._record(ChangePools(changes, _INCOMPLETE), pause_ms)
        else:
            self._continue_in(pause_ms)

    def _record(self, command: ChangePools, pause_ms: int) -> None:
        def on_applied(_: Outcome) -> None:
            for change in command.changes:  # It has been skipped if it has just started.
                if isinstance(self._store.invocations.get(change.id), Invoked):
                    self._revisit(change.id)
            self._continue_in(pause_ms)

        try:
            self._propose(command, on_applied)
        except PerdureError:
            self._digest = None  # starts over
            self._continue_in(POOL_SCAN_RETRY_MS)

    def _next_page(self) -> list[InvocationId]:
        if self._lower is None:
            ids, self._revisits = self._revisits[:PAGE_COUNT], self._revisits[PAGE_COUNT:]
            return ids
        scan = self._store.scan_statuses
        rows = scan(Status.SCHEDULED, Status.PAUSED, self._lower, PAGE_COUNT)
        if len(rows) < PAGE_COUNT:  # The completed invocations lie in between.
            rows += scan(Status.QUEUED, Status.QUEUED, self._lower, PAGE_COUNT - len(rows))
        self._lower = rows[-1][0] + b"\0" if len(rows) == PAGE_COUNT else None
        return [split_status_key(key)[2] for key, _ in rows]

    def _visit(self, current: CurrentPools, id: InvocationId) -> PoolChange | None:
        row = self._store.invocations.get(id)
        if row is None or isinstance(row, Completed):
            return None
        flow = current.find_change(self._store, id, row.spec, row.spec.target.handler_name())
        if flow is None:
            return None
        if isinstance(row, Invoked):
            self._revisit(id)
            return None
        return PoolChange(id, row.spec.accepted_lsn, flow.pools, flow.priority)

    def _revisit(self, id: InvocationId) -> None:
        if len(self._revisits) < _REVISITS_MAX:  # The invoker moves any others.
            self._revisits.append(id)

    def _continue_in(self, delay_ms: int) -> None:
        if self._is_started:
            self._timer.start(delay_ms / 1000, self._step)
