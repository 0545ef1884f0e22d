"""Reclaims disk space from a node's tables while they stay in use.

Leaders and followers both compact, one partition at a time. A dedicated thread copies the live rows
to a new file. The storage thread then adds the rows that changed in the meantime, and switches to
the copy. Only this last stage delays flushes.

Compaction also migrates tables written by an earlier release to the packed format.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import TypeVar

import msgspec

from perdure.core.executor import Executor
from perdure.core.ids import PartitionId
from perdure.core.limits import COMPACTION_SLACK_BYTES, DISK_CHECK_INTERVAL_MS, MIB
from perdure.core.structured_logging import logger
from perdure.node.upkeep.compaction_policy import CompactionSchedule
from perdure.storage.compaction import CompactableStore, Compaction, Usage

log = logger("partition")

MIGRATION_LOG_INTERVAL_MS = 10_000

T = TypeVar("T")


class CompactionPorts(msgspec.Struct, frozen=True):
    """The compactor's dependencies: each partition's open tables, and a thread for copying."""

    tables: Mapping[PartitionId, CompactableStore]
    thread: Executor


class CompactionProgress(msgspec.Struct, frozen=True):
    """The progress of the running compaction, in bytes of live data copied."""

    partition: int
    copied_bytes: int


class CompactorStatistics(msgspec.Struct, frozen=True):
    """The compactor's current activity, and its totals since startup."""

    completed: int = 0
    reclaimed_bytes: int = 0
    running: CompactionProgress | None = None
    # Partitions that are queued because a compaction was explicitly requested.
    requested: tuple[int, ...] = ()
    # The error message for each partition that can't be compacted.
    failing: Mapping[int, str] = {}


class _Run(msgspec.Struct):
    partition: PartitionId
    before: Usage
    began_ms: float
    is_rewrite: bool
    compaction: Compaction | None = None
    file_bytes: int = 0  # after the switch
    logged_ms: float = -float("inf")

    def progress_bytes(self) -> int:
        copied = self.compaction.progress_bytes() if self.compaction else 0
        return min(copied, self.before.live_bytes)


class Compactor:
    """Starts compactions when they are due, and drives each through its steps.

    ``on_ended`` is called after each compaction, and ``on_failure`` with any fatal error.
    """

    def __init__(
        self,
        ports: CompactionPorts,
        storage: Executor,
        on_ended: Callable[[], None],
        on_failure: Callable[[BaseException], None],
    ) -> None:
        self._tables = ports.tables
        self._thread = ports.thread
        self._storage = storage
        self._on_ended = on_ended
        self._on_failure = on_failure
        self._loop = asyncio.get_running_loop()
        self._schedules: dict[PartitionId, CompactionSchedule] = {}
        self._requested: set[PartitionId] = set()
        self.rewrites: set[PartitionId] = set()  # requested but not yet finished
        self._failing: dict[int, str] = {}
        self._run: _Run | None = None
        self._completed = self._reclaimed_bytes = 0
        self._is_closed = False

    def request(self) -> None:
        """Requests a compaction of every partition that has space to reclaim."""
        self._failing.clear()
        self._requested = self.rewrites | {
            partition for partition, store in self._tables.items() if store.usage.reclaimable_bytes
        }

    def request_rewrite(self, partitions: Iterable[PartitionId]) -> None:
        """Requests compactions that erase every trace of deleted rows from ``partitions``.

        The tables are rewritten row by row, because an ordinary compaction can leave deleted data
        in the file.
        """
        self.rewrites.update(each for each in partitions if each in self._tables)
        self._requested |= self.rewrites

    def check(self, free_bytes: int, *, is_space_short: bool) -> bool:
        """Starts the next due compaction, unless one is already running.

        The partition with the most reclaimable space goes first. Compaction makes a copy of the
        tables, so a partition is marked as failing if its copy wouldn't fit in ``free_bytes``.
        Returns False only if every due compaction is blocked in this way.
        """
        due = self._find_due(is_space_short=is_space_short)
        if self._run is not None:
            self._log_migration(self._run)
            return True
        for partition in sorted(due, key=lambda each: -due[each].reclaimable_bytes):
            self._requested.discard(partition)
            needed = due[partition].live_bytes + COMPACTION_SLACK_BYTES
            if needed <= free_bytes:
                self._begin(partition, due[partition])
                return True
            self._failing[partition] = f"the copy needs {needed // MIB} MiB of free space"
        return not due

    def borrowed_bytes(self) -> int:
        """Returns the disk space temporarily used by the running compaction."""
        run = self._run
        return run.compaction.copied_bytes() if run and run.compaction else 0

    def statistics(self) -> CompactorStatistics:
        run, progress = self._run, None
        if run is not None:
            progress = CompactionProgress(run.partition, run.progress_bytes())
        requested = tuple(sorted(self._requested))
        return CompactorStatistics(
            self._completed, self._reclaimed_bytes, progress, requested, dict(self._failing)
        )

    def close(self) -> None:
        """Stops compacting and cancels any copy in progress.

        The partial copy is deleted when the store is closed.
        """
        self._is_closed = True
        if self._run is not None and self._run.compaction is not None:
            self._run.compaction.cancel("the node is stopping")

    def _find_due(self, *, is_space_short: bool) -> dict[PartitionId, Usage]:
        now_ms, due = self._now_ms(), dict[PartitionId, Usage]()
        for partition, store in self._tables.items():
            usage = store.usage
            if partition not in self._schedules:
                self._schedules[partition] = CompactionSchedule(usage, now_ms)
            schedule = self._schedules[partition]
            schedule.observe(usage, now_ms)
            is_due = schedule.is_due(now_ms, is_space_short=is_space_short)
            is_retry = partition in self._failing and schedule.can_retry(now_ms)
            is_migration = usage.is_migrating and partition not in self._failing
            if is_due or is_retry or is_migration or partition in self._requested:
                due[partition] = usage
        return due

    def _log_migration(self, run: _Run) -> None:
        is_due = self._now_ms() - run.logged_ms >= MIGRATION_LOG_INTERVAL_MS
        if is_due and run.before.is_migrating and not run.file_bytes:
            run.logged_ms = self._now_ms()
            log.info(
                "partition.migrating",
                partition=run.partition,
                percent=100 * run.progress_bytes() // run.before.live_bytes,
                partitions_left=sum(store.usage.is_migrating for store in self._tables.values()),
            )

    # --- Steps of one compaction ----------------------------------------------------------------

    def _begin(self, partition: PartitionId, usage: Usage) -> None:
        run = self._run = _Run(partition, usage, self._now_ms(), partition in self.rewrites)
        self._log_migration(run)
        self._step(run, self._storage, self._tables[partition].begin_compaction, self._on_begun)

    def _on_begun(self, run: _Run, compaction: Compaction) -> None:
        run.compaction = compaction
        copy = compaction.rewrite if run.is_rewrite or run.before.is_migrating else compaction.copy
        self._step(run, self._thread, copy, self._on_copied)

    def _on_copied(self, run: _Run, _: None) -> None:
        assert run.compaction is not None
        self._step(run, self._storage, run.compaction.switch, self._on_switched)

    def _on_switched(self, run: _Run, _: None) -> None:
        store = self._tables[run.partition]
        store.refresh()
        run.file_bytes = store.usage.file_bytes
        reclaimed = max(run.before.file_bytes - run.file_bytes, 0)
        self._completed += 1
        self._reclaimed_bytes += reclaimed
        self._failing.pop(run.partition, None)
        log.info(
            "partition.compacted",
            is_migration=run.before.is_migrating,
            partition=run.partition,
            file_bytes=run.file_bytes,
            reclaimed_bytes=reclaimed,
            took_ms=round(self._now_ms() - run.began_ms),
        )
        self._clean_up(run)

    def _on_failed(self, run: _Run, error: BaseException) -> None:
        if self._is_closed:
            return
        if not isinstance(error, OSError):
            self._on_failure(error)
            return
        log.warning("partition.compaction.failed", partition=run.partition, reason=error)
        self._failing[run.partition] = str(error)
        self._clean_up(run)

    def _clean_up(self, run: _Run) -> None:
        if run.compaction is None:
            self._on_cleaned_up(run, True)
        else:
            self._step(run, self._thread, run.compaction.clean_up, self._on_cleaned_up)

    def _on_cleaned_up(self, run: _Run, is_done: bool) -> None:
        if not is_done:
            self._loop.call_later(DISK_CHECK_INTERVAL_MS / 1000, self._clean_up, run)
            return
        self._schedules[run.partition].on_compacted(run.file_bytes, self._now_ms())
        if run.is_rewrite and run.file_bytes:
            self.rewrites.discard(run.partition)
        self._run = None
        self._on_ended()

    def _step(
        self, run: _Run, thread: Executor, job: Callable[[], T], then: Callable[[_Run, T], None]
    ) -> None:
        def done(result: T) -> None:
            if not self._is_closed:
                then(run, result)

        if not self._is_closed:
            thread.submit(job, done, partial(self._on_failed, run))

    def _now_ms(self) -> float:
        return self._loop.time() * 1000
