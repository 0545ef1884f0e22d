"""Finds the objects and schedules in a partition that have work queued behind an invocation.

There may be millions of them, so each check reads only the next page of their tables.
"""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import TypeVar

from perdure.admin.problems.stalls import Queue, QueueKind
from perdure.core.ids import format_invocation_id
from perdure.engine.tables.invocations import modified_at_ms, object_of
from perdure.engine.tables.keys import sequence_suffix
from perdure.engine.tables.objects import Lock, WaitingInvocation
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.schedules import RunCause, RunStatus, Schedule, split_schedule_key
from perdure.engine.tables.table_rows import Rows
from perdure.node.partition.gateway import LocalPartition

# The number of rows that a check reads from each table, which takes a few milliseconds at most.
PAGE_ROWS = 128
# A frequent schedule's grace period ends early, once this many runs have been held up.
_HELD_RUNS_MAX = 30

V = TypeVar("V")


class StoredQueues:
    """Scans one partition's locks and schedules, starting over at the end of each table."""

    def __init__(self, partition: int, grace_ms: int) -> None:
        self._partition = partition
        self._grace_ms = grace_ms
        self._cursors: dict[QueueKind, bytes] = {}

    def read_next(self, local: LocalPartition, reported: list[Queue], now_ms: int) -> list[Queue]:
        """Returns the queues on the next pages, and the current state of the ``reported`` ones."""
        store = local.processor.store
        silent = islice(self._silent_objects(local, now_ms), PAGE_ROWS)
        locks = self._read("object", store.locks, reported, silent)
        schedules = self._read("schedule", store.schedules, reported)
        queues = [self._of_object(store, key, row) for key, row in locks.items()]
        queues += (self._of_schedule(store, key, row) for key, row in schedules.items())
        return [queue for queue in queues if queue is not None]

    def _read(
        self, kind: QueueKind, table: Rows[V], reported: list[Queue], hints: Iterable[bytes] = ()
    ) -> dict[bytes, V]:
        page = table.scan(self._cursors.get(kind, b""), PAGE_ROWS)
        self._cursors[kind] = table.after(page[-1][0]) if len(page) == PAGE_ROWS else b""
        rows = (queue.row for queue in reported if queue.kind == kind and queue.row)
        keys = [*(key for partition, key in rows if partition == self._partition), *hints]
        return {key: row for key in keys if (row := table.get(key)) is not None} | dict(page)

    def _silent_objects(self, local: LocalPartition, now_ms: int) -> Iterator[bytes]:
        """Yields the objects with a silent attempt, so that they needn't wait for the scan."""
        for session in local.leader.invoker.sessions():
            if session.attempt and now_ms - session.attempt.active_at_ms >= self._grace_ms:
                row = local.processor.store.invocations.get(session.id)
                if row is not None and row.spec.target.key is not None:
                    yield object_of(row.spec)

    def _of_object(self, store: PartitionStore, key: bytes, lock: Lock) -> Queue | None:
        if lock.head == lock.tail or (holder := store.invocations.get(lock.holder)) is None:
            return None
        first = store.inbox.get(key, sequence_suffix(lock.head))
        if first is None:  # Cancelled calls leave holes.
            if not (rows := store.inbox.scan_from(key, sequence_suffix(lock.head), 1)):
                return None
            first = rows[0][1]
        since_ms = lock.acquired_at_ms
        if isinstance(first, WaitingInvocation) and (row := store.invocations.get(first.id)):
            since_ms = max(since_ms, modified_at_ms(row))
        name, holders = holder.spec.target.service, (format_invocation_id(lock.holder),)
        return Queue("object", name, holders, since_ms, self._grace_ms, (self._partition, key))

    def _of_schedule(self, store: PartitionStore, key: bytes, schedule: Schedule) -> Queue | None:
        if not schedule.running or schedule.paused_at_ms:
            return None
        runs = {int.from_bytes(suffix): run for suffix, run in store.schedule_runs.scan(key)}
        running = [runs[planned_ms] for planned_ms in schedule.running]
        started_at_ms = max(run.started_at_ms for run in running)
        held = {
            planned_ms: run
            for planned_ms, run in runs.items()
            if run.status == RunStatus.QUEUED
            or (run.status == RunStatus.SKIPPED and run.decided_at_ms > started_at_ms)
        }
        if not held:
            return None
        since_ms = max(started_at_ms, min(run.decided_at_ms for run in held.values()))
        grace_ms = self._grace_ms
        planned = [planned_ms for planned_ms, run in held.items() if run.cause == RunCause.PLAN]
        if len(planned) > _HELD_RUNS_MAX:
            grace_ms = min(grace_ms, planned[_HELD_RUNS_MAX] - planned[0])
        name, holders = split_schedule_key(key), [format_invocation_id(run.id) for run in running]
        return Queue("schedule", name, tuple(holders), since_ms, grace_ms, (self._partition, key))
