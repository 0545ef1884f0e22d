"""Ends long retry delays early, after a new deployment or a notification.

For invocations in a scope, the ``BackOff`` effect stores long delays as timers in the tables. The
invoker doesn't control these timers, so this module scans the queued invocations instead. An
invocation's timer is fired early if the last attempt couldn't reach a suitable deployment, or if
its handler has a notification to react to (see ``node/invoker/protocol/wakeups.py``).
"""

from collections.abc import Callable

from perdure.core.errors import (
    CannotResume,
    IncompatibleEndpoint,
    NoDeployment,
    PerdureError,
    ServiceUnreachable,
    VersionRefused,
)
from perdure.core.ids import InvocationId
from perdure.core.limits import POOL_SCAN_RETRY_MS, TIMERS_PER_RECORD_MAX
from perdure.core.timer import Timer
from perdure.engine.commands.actions import Outcome
from perdure.engine.commands.commands import FireTimers
from perdure.engine.tables.invocations import Invocation, Queued, Status, split_status_key
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.timers import TimerKind
from perdure.node.invoker.protocol.wakeups import has_unseen_notification, wake_index_of
from perdure.proto.input_declarations import NEEDS_NEW_CODE

_HELPED_BY_DEPLOYMENT = frozenset(
    error.code
    for error in (
        NoDeployment,
        ServiceUnreachable,
        IncompatibleEndpoint,
        CannotResume,
        VersionRefused,
    )
)
Propose = Callable[[FireTimers, Callable[[Outcome], None]], None]


class DelayScan:
    """A background scan that retries queued invocations early.

    It looks for invocations that a new deployment may unblock, and proposes one ``FireTimers``
    record at a time. Every queued invocation that the scan reads is passed to ``on_row``. An
    instance lasts for one leadership term.
    """

    def __init__(
        self,
        store: PartitionStore,
        propose: Propose,
        on_row: Callable[[InvocationId, Invocation | None], object],
    ) -> None:
        self._on_row = on_row
        self._store = store
        self._propose = propose
        self.is_running = False
        self._is_stopped = False
        self._is_due = False  # Another scan was requested during this one.
        self._timer = Timer()

    def start(self) -> None:
        """Starts a scan. If one is already running, schedules another to follow it."""
        if self.is_running:
            self._is_due = True
        elif not self._is_stopped:
            self.is_running = True
            self._timer.start_soon(self._step, b"")

    def stop(self) -> None:
        self._is_stopped = True
        self._timer.cancel()

    def check(self, id: InvocationId) -> None:
        """Ends one invocation's retry delay if a notification has arrived for its handler."""
        row = self._store.invocations.get(id)
        if isinstance(row, Queued) and row.retry_at_ms and self._is_notified(id, row):
            try:
                self._propose(FireTimers([self._timer_of(id, row)]), lambda _: None)
            except PerdureError:
                self.start()  # A scan keeps retrying until the log accepts records again.

    def _step(self, lower: bytes) -> None:
        queued = Status.QUEUED
        rows = self._store.scan_statuses(queued, queued, lower, TIMERS_PER_RECORD_MAX)
        keys = [key for key, _ in rows for key in self._delay_of(key)]
        after = rows[-1][0] + b"\0" if rows else b""
        if not keys:
            self._timer.start_soon(self._continue_at, after)
            return
        try:
            self._propose(FireTimers(keys), lambda _: self._continue_at(after))
        except PerdureError:
            self._timer.start(POOL_SCAN_RETRY_MS / 1000, self._step, lower)

    def _continue_at(self, lower: bytes) -> None:
        if self._is_stopped:
            return
        if lower:
            self._timer.start_soon(self._step, lower)
            return
        self.is_running = False
        if self._is_due:
            self._is_due = False
            self.start()

    def _delay_of(self, status_key: bytes) -> list[bytes]:
        """Returns the keys of the timers to fire early for a queued invocation.

        The list contains the retry timer or nothing. The invocation is also passed to ``on_row``.
        """
        id = split_status_key(status_key)[2]
        row = self._store.invocations.get(id)
        self._on_row(id, row)
        if not isinstance(row, Queued) or not row.retry_at_ms:
            return []
        is_due = self._needs_deployment(id, row) or self._is_notified(id, row)
        return [self._timer_of(id, row)] if is_due else []

    def _needs_deployment(self, id: InvocationId, row: Queued) -> bool:
        event = self._store.events.get(id, index_suffix(max(row.progress.event_count - 1, 0)))
        failure = event.failure if event is not None else None
        return failure is not None and (
            failure.error_code in _HELPED_BY_DEPLOYMENT or failure.code == NEEDS_NEW_CODE
        )

    def _is_notified(self, id: InvocationId, row: Queued) -> bool:
        return has_unseen_notification(self._store, id, wake_index_of(row.progress.steps))

    def _timer_of(self, id: InvocationId, row: Queued) -> bytes:
        return self._store.timers.key_of(row.retry_at_ms, TimerKind.RETRY, id, row.spec)
