"""Recovers cross-partition calls after a partition loses log records.

The lost records may have included a call or its result. A background scan therefore finds the
invocations and schedules that are waiting for results, and requests those results again.

The list of affected partitions stays in the tables until the end, so that a new leader can restart
an interrupted scan. See ``engine/data_loss_recovery.py``.
"""

from collections.abc import Callable

from perdure.core.errors import PerdureError
from perdure.core.ids import InvocationId
from perdure.core.structured_logging import logger
from perdure.core.timer import Timer
from perdure.engine.commands.actions import Outcome
from perdure.engine.commands.commands import RequestResults
from perdure.engine.data_loss_recovery import partitions_to_query
from perdure.engine.invocations.completions import awaits_results
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.schedules import schedule_address, split_schedule_key

log = logger("partition")

# Maximum number of invocations in one ``RequestResults`` record.
RESULT_REQUESTS_PER_RECORD_MAX = 16
# Retry delay after the log rejects a record.
RESULT_REQUESTS_RETRY_MS = 250


Propose = Callable[[RequestResults, Callable[[Outcome], None]], None]

_SCAN_COUNT = 256


class LostCallScan:
    """Asks other partitions to resend results that may have been lost.

    The scan runs in the background, and proposes one ``RequestResults`` record at a time. An
    instance lasts for one leadership term.
    """

    def __init__(self, store: PartitionStore, partition_count: int, propose: Propose) -> None:
        self._store = store
        self._partition_count = partition_count
        self._propose = propose
        self._since_lsn = 0  # applied LSN when the scan started; 0 if none is running
        self._lower = b""
        self._count = 0
        self._timer = Timer()
        self._is_stopped = False

    def start(self) -> None:
        """Starts scanning if any results need to be requested again.

        Does nothing while a scan is running, or after ``stop`` has been called.
        """
        if self._since_lsn or self._is_stopped:
            return
        if partitions_to_query(self._store, self._partition_count):
            self._since_lsn, self._lower, self._count = self._store.applied_lsn, b"", 0
            self._timer.start_soon(self._step)

    def stop(self) -> None:
        self._is_stopped = True
        self._timer.cancel()

    def _step(self) -> None:
        table = self._store.invocations
        rows = table.scan(self._lower, _SCAN_COUNT)
        if not rows:
            self._step_schedules(b"")
            return
        started = [key for key, row in rows if awaits_results(row)]
        if len(started) > RESULT_REQUESTS_PER_RECORD_MAX:
            started = started[:RESULT_REQUESTS_PER_RECORD_MAX]
            lower = table.after(started[-1])
        else:
            lower = table.after(rows[-1][0])
        if started:
            self._request_results(RequestResults(tuple(map(InvocationId, started))), lower)
        else:
            self._continue_at(lower)

    def _step_schedules(self, lower: bytes) -> None:
        """Scans the next batch of schedules, and requests the results of their unfinished runs.

        Schedules are the final phase of the scan, so the last batch marks the scan as complete.
        """
        table = self._store.schedules
        rows = table.scan(lower, _SCAN_COUNT)
        waiting = [schedule_address(split_schedule_key(key)) for key, row in rows if row.running]
        is_last = len(rows) < _SCAN_COUNT
        command = RequestResults(tuple(waiting), self._since_lsn if is_last else 0)
        following = b"" if is_last else table.after(rows[-1][0])
        try:
            self._propose(command, lambda _: self._go_on(following))
        except PerdureError:
            pause_s = RESULT_REQUESTS_RETRY_MS / 1000
            self._timer.start(pause_s, self._step_schedules, lower)
        else:
            self._count += len(waiting)

    def _go_on(self, lower: bytes) -> None:
        if lower and not self._is_stopped:
            self._timer.start_soon(self._step_schedules, lower)
        else:
            self._continue_at(b"")

    def _request_results(self, command: RequestResults, lower: bytes) -> None:
        try:
            self._propose(command, lambda _: self._continue_at(lower))
        except PerdureError:
            self._timer.start(RESULT_REQUESTS_RETRY_MS / 1000, self._step)
        else:
            self._count += len(command.ids)

    def _continue_at(self, lower: bytes) -> None:
        self._lower = lower
        if self._is_stopped:
            return
        if lower:
            self._timer.start_soon(self._step)
        else:
            partition, self._since_lsn = self._store.opened_meta.partition, 0
            log.info("partition.calls.asked_again", partition=partition, invocations=self._count)
            self.start()  # another partition may have lost records during the scan
