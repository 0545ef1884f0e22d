"""Applies a partition's log to its tables in LSN order, and flushes the tables to disk.

Leaders, followers and startup replay all share this code path, but only a leader uses the resulting
outcomes and actions. If the memtable is full, the processor waits for a flush.

An invariant violation halts the partition, and the offending record's changes are never flushed.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Protocol

import msgspec

from perdure.cluster.protocol.log_types import CommittedRecord, Proposal
from perdure.core.errors import (
    DataDirectoryTooNew,
    DiskFull,
    PartitionUnavailable,
    PerdureError,
    StoreUnreadable,
)
from perdure.core.executor import Executor
from perdure.core.ids import PartitionId
from perdure.core.invariant import InvariantViolation, invariant
from perdure.core.limits import MEMTABLE_BYTES_MAX, MEMTABLE_FLUSH_BYTES, PARTITIONS_SINGLE_NODE
from perdure.core.structured_logging import logger
from perdure.core.timer import Timer
from perdure.engine.commands.actions import Action, Outcome
from perdure.engine.commands.apply_version import APPLY_VERSION
from perdure.engine.commands.commands import (
    Command,
    CompareTables,
    FireTimers,
    Invoke,
    decode_command,
)
from perdure.engine.state_machine import Origin, StateMachine
from perdure.engine.tables.keys import split_timer_key
from perdure.engine.tables.partition_store import Flush, PartitionStore
from perdure.storage.kv_store import MapFull, Snapshot
from perdure.storage.wal_format import ProducerKind, Record

log = logger("partition")

# With more partitions than a single node's default, each waits longer to batch its background
# work, up to this factor. A node then does about as much of that work as with the default.
BATCH_DELAY_FACTOR_MAX = 3
# A memtable that hasn't reached its size limit is flushed after this interval.
MEMTABLE_FLUSH_INTERVAL_MS = 1_000
# A partition yields to the event loop after applying this much, which takes about 10 ms. A large
# fan-out commits thousands of records at a time.
APPLY_BYTES_PER_ITERATION = 32 * 1024


# Added to each record's size, for the work that even an empty record causes.
_RECORD_OVERHEAD_BYTES = 256
_PARTITION = int(ProducerKind.PARTITION)
_FLUSH_RETRY_SECONDS = 1.0
# Flushing a large result competes with sending it, so the response gets a head start.
_FLUSH_DELAY_SECONDS = 0.05

OnApplied = Callable[[Outcome], None]
"""Called with a command's outcome once its record is committed and applied."""

OnLost = Callable[[PerdureError], None]
"""Called with an error if this node can no longer learn whether a command was applied."""


class Proposed(msgspec.Struct, frozen=True):
    """A decoded command, with the callbacks that report its outcome."""

    command: Command
    on_applied: OnApplied | None
    on_lost: OnLost | None = None


_Committed = tuple[int, int, Proposal | Record, Proposed]
"""A committed record that is waiting to be applied: its LSN, epoch, content and callbacks."""


class ProcessorStatistics(msgspec.Struct, frozen=True):
    """A snapshot of a processor's state. ``applied_lsn`` and ``durable_lsn`` are inclusive.

    Attributes:
        applied_count: Records applied since startup, including replayed ones.
        backlog: Committed records that haven't been applied yet.
        is_unwritable: Whether the last flush failed with a disk error.
    """

    applied_count: int
    backlog: int
    applied_lsn: int
    durable_lsn: int
    memtable_bytes: int
    flushing_bytes: int
    is_halted: bool
    is_unwritable: bool


class LeaderDuties(Protocol):
    """The leader's side of applying records: performing actions and reacting to a halt.

    The ``Leader`` class implements this protocol.
    """

    def act(self, actions: list[Action], command: Command) -> None: ...

    def on_halted(self, error: PerdureError) -> None: ...


class Backup(Protocol):
    """A partition's view of continuous backup. ``ContinuousBackup`` documents these methods."""

    @property
    def is_active(self) -> bool: ...

    def add(
        self, partition: int, lsn: int, epoch: int, now_ms: int, origin: Origin | None, raw: bytes
    ) -> None: ...

    def is_restorable(self, partition: int, lsn: int) -> bool: ...


class Processor:
    """Applies log records to one partition replica's tables.

    Args:
        storage: The thread that writes the tables.
        on_durable: Called with the durable LSN after each flush.
        on_failure: Called with errors that must stop the node.
        known_version: The latest apply version that this node supports.
    """

    def __init__(
        self,
        partition: PartitionId,
        partition_count: int,
        store: PartitionStore,
        storage: Executor,
        on_durable: Callable[[PartitionId, int], None],
        on_failure: Callable[[BaseException], None],
        known_version: int = APPLY_VERSION,
    ) -> None:
        self.partition = partition
        self.partition_count = partition_count
        self.on_tables_written: Callable[[], None] = lambda: None  # after a flush or a download
        # Multiplies the delays of flushes, outbox trims and followers, which no caller waits for.
        self.batch_delay_factor = min(
            max(partition_count / PARTITIONS_SINGLE_NODE, 1), BATCH_DELAY_FACTOR_MAX
        )
        self.store = store
        self.leader: LeaderDuties | None = None
        self.backup: Backup | None = None
        self.on_comparison: Callable[[int, CompareTables, Snapshot], None] | None = None
        self.halted: InvariantViolation | None = None
        self.is_replicated = False  # If true, damaged tables are replaced, and the node stays up.
        self.known_version = known_version
        self._machine = StateMachine(store, partition, partition_count, known_version)
        self._storage = storage
        self._on_durable = on_durable
        self._on_failure = on_failure
        self._loop = asyncio.get_running_loop()
        self._committed: deque[_Committed] = deque()
        self._is_applying = False
        self._next_slice = Timer()
        self._applied_count = 0
        self._flush_timer: asyncio.TimerHandle | None = None
        self._is_flush_near = False
        self.flush_error: OSError | None = None  # the disk error from the last flush
        self._is_closed = False
        self._flush_waiters: list[tuple[int, Callable[[], None]]] = []
        self._apply_waiters: list[Callable[[], None]] = []
        self._is_held = False
        self._pauses = 0
        self._is_comparison_due = False  # until the tables as of the last record are frozen
        self._comparison = CompareTables()  # the latest such record
        self._compared = 0, self._comparison  # the LSN and the record that a flush is for
        self._on_flushes_idle: Callable[[], None] | None = None

    # --- Applying -------------------------------------------------------------------------------

    def replay(self, records: Iterable[Record]) -> int:
        """Replays log records at startup, and returns how many were applied.

        The tables are flushed whenever the memtable is large enough. An invariant violation halts
        the partition, as it does in normal operation.

        Raises:
            DataDirectoryTooNew: The log has records that this release can't apply.
        """
        count = 0
        for record in records:
            try:
                self._apply(
                    record.lsn,
                    record.epoch,
                    record.created_at_ms,
                    decode_command(record.payload),
                    origin_of(record),
                )
            except InvariantViolation as violation:
                self._halt(violation)
                break
            count += 1
            if self.store.active.bytes > MEMTABLE_FLUSH_BYTES:
                self._flush_inline()
        return count

    def on_committed(self, epoch: int, records: list[CommittedRecord[Proposed]]) -> None:
        """Applies records committed by this node as leader, without rereading the log."""
        self._committed.extend([(each.lsn, epoch, each.proposal, each.context) for each in records])
        self._drain()

    def feed(self, records: Iterable[Record]) -> None:
        """Applies records that another leader has committed, starting at ``next_lsn``.

        Raises:
            msgspec.DecodeError: A later release wrote a command that this one doesn't know.
        """
        self._committed.extend(
            [
                (record.lsn, record.epoch, record, Proposed(decode_command(record.payload), None))
                for record in records
            ]
        )
        self._drain()

    def prefetch(self, command: Command) -> None:
        """Starts to read the rows of invocations that applying a command will look up."""
        if type(command) is Invoke:
            self.store.invocations.prefetch(command.id)
        elif type(command) is FireTimers:
            for key in command.keys:
                self.store.invocations.prefetch(split_timer_key(key)[2])

    def abandon(self) -> list[Proposed]:
        """Returns the proposals that are committed but not applied, and drops their callbacks.

        The records are still applied, but a former leader can't act on their outcomes.
        """
        abandoned = [proposed for *_, proposed in self._committed]
        self._committed = deque(
            (lsn, epoch, record, Proposed(proposed.command, None))
            for lsn, epoch, record, proposed in self._committed
        )
        return abandoned

    def when_applied(self, on_applied: Callable[[], None]) -> None:
        """Calls ``on_applied`` once all committed records are applied, or the partition halts."""
        if self._committed:
            self._apply_waiters.append(on_applied)
        else:
            on_applied()

    @property
    def next_lsn(self) -> int:
        """The LSN of the next record that ``feed`` expects."""
        return self.store.applied_lsn + len(self._committed) + 1

    @property
    def backlog(self) -> int:
        """The number of committed records that haven't been applied yet."""
        return len(self._committed)

    def statistics(self) -> ProcessorStatistics:
        store = self.store.statistics()
        return ProcessorStatistics(
            self._applied_count,
            self.backlog,
            store.applied_lsn,
            store.durable_lsn,
            store.active_bytes,
            store.frozen_bytes,
            self.halted is not None,
            self.is_unwritable,
        )

    @property
    def is_unwritable(self) -> bool:
        """Whether the last flush failed with a disk error."""
        return self.flush_error is not None

    def check_available(self) -> None:
        """Checks that the partition is not halted and its tables can be written.

        Raises:
            PartitionUnavailable: The partition is halted. The message gives the reason.
            DiskFull: The tables can't be written, so applied changes would pile up in memory.
        """
        if self.halted is not None:
            raise self._halted_error(self.halted)
        if self.flush_error is not None:
            raise DiskFull(
                f"the tables of partition {self.partition} can't be written ({self.flush_error}): "
                "free some space or check the disk, then retry; nothing is lost"
            )

    def pause(self) -> None:
        """Stops applying records until ``resume`` is called.

        Keep the pause short: a leader continues to accept commands, and their callers get no
        response until the pause ends. Pauses may overlap, and each needs its own ``resume``.
        """
        self._pauses += 1

    def resume(self) -> None:
        """Resumes applying records, starting with those committed during the pause."""
        self._pauses -= 1
        self._drain()

    def stop_node(self, error: DataDirectoryTooNew) -> None:
        """Stops applying records and shuts down the node, because the log needs a newer release."""
        self.pause()
        self._on_failure(error)

    def _drain(self) -> None:
        violation = self.halted
        if violation is not None:
            # A repair waits for an empty backlog, and then reads these records from the log again.
            self._drop_backlog(self._halted_error(violation))
            return
        if self._pauses or self._is_comparison_due or self._next_slice.is_pending:
            return
        if self._is_applying:
            # Re-entered from a callback of the loop below, which will pick up the new records.
            return
        if self.store.kv_store.can_prefetch and len(self._committed) > 1:
            self._prefetch_slice()
        self._is_applying = True
        budget = APPLY_BYTES_PER_ITERATION
        try:
            while self._committed and self.halted is None and not self._pauses:
                if budget <= 0:
                    self._next_slice.start_soon(self._drain)
                    break
                # A full memtable can't be flushed while another flush runs or flushes are held.
                is_waiting = self._is_held or self.store.frozen is not None
                if is_waiting and self.store.active.bytes > MEMTABLE_BYTES_MAX:
                    return  # the end of the flush, or ``release_flushes``, calls this again
                lsn, epoch, record, context = self._committed.popleft()
                budget -= len(record.payload) + _RECORD_OVERHEAD_BYTES
                self._apply_committed(lsn, epoch, record, context)
                if self._is_comparison_due:
                    return
        finally:
            self._is_applying = False
        self._schedule_flush()
        if self._apply_waiters and not self._committed:
            self._report_applied()

    def _prefetch_slice(self) -> None:
        """Lets the records that are about to be applied wait for the disk together."""
        budget = APPLY_BYTES_PER_ITERATION
        for _, _, record, proposed in self._committed:
            self.prefetch(proposed.command)
            budget -= len(record.payload) + _RECORD_OVERHEAD_BYTES
            if budget <= 0:  # More requests could fill the disk's queue, and block the event loop.
                return

    def _report_applied(self) -> None:
        callbacks, self._apply_waiters = self._apply_waiters, []
        for callback in callbacks:
            callback()

    def _apply_committed(
        self, lsn: int, epoch: int, record: Proposal | Record, context: Proposed
    ) -> None:
        command = context.command
        origin = None
        if record.producer_kind == _PARTITION:
            origin = Origin(record.producer_id, record.producer_seq)
        try:
            outcome, actions = self._apply(lsn, epoch, record.created_at_ms, command, origin)
        except InvariantViolation as violation:
            # Put the record back, so that its proposer gets the error, too.
            self._committed.appendleft((lsn, epoch, record, context))
            self._halt(violation)
            return
        except DataDirectoryTooNew as error:
            self.stop_node(error)
            return
        if self.backup is not None:  # first, because a callback may apply dependent records
            self.backup.add(
                self.partition, lsn, epoch, record.created_at_ms, origin, record.payload
            )
        if context.on_applied is not None:
            context.on_applied(outcome)
        if self.leader is not None:
            self.leader.act(actions, command)
        if isinstance(command, CompareTables) and self.on_comparison is not None:
            self._is_comparison_due, self._comparison = True, command
            self._freeze_for_comparison()

    def _apply(
        self, lsn: int, epoch: int, now_ms: int, command: Command, origin: Origin | None
    ) -> tuple[Outcome, list[Action]]:
        self._applied_count += 1
        try:
            return self._machine.apply(lsn, epoch, now_ms, command, origin)
        except (MemoryError, DataDirectoryTooNew):
            raise  # The record isn't at fault, so don't halt the partition.
        except Exception as error:  # bulkhead: the record would stop the node at each restart
            reason = f"{type(error).__name__}: {error}"
            raise InvariantViolation(
                "every committed record can be applied", {"lsn": lsn, "error": reason}
            ) from error

    def halt_for_repair(self, damage: StoreUnreadable) -> None:
        """Halts the partition because its tables are damaged.

        The partition stays halted until the tables are replaced and ``self.halted`` is cleared.
        """
        if self.halted is None:
            self._halt(InvariantViolation("the tables can be read", {"error": damage.message}))

    def _halt(self, violation: InvariantViolation) -> None:
        self.halted = violation
        if self._flush_timer is not None:
            self._flush_timer.cancel()
        # A repair reuses this processor, which must not wait for a flush that will never happen.
        self._flush_timer = None
        self._is_flush_near = self._is_comparison_due = False
        log.error("partition.halted", cause=violation, partition=self.partition)
        error = self._halted_error(violation)
        self._drop_backlog(error)
        if self.leader is not None:
            self.leader.on_halted(error)
        self._report_applied()

    def _drop_backlog(self, error: PartitionUnavailable) -> None:
        lost, self._committed = self._committed, deque()
        for *_, context in lost:
            if context.on_lost is not None:
                context.on_lost(error)

    def _halted_error(self, violation: InvariantViolation) -> PartitionUnavailable:
        return PartitionUnavailable(
            f"partition {self.partition} was halted: {violation}. Restart the node; if it halts "
            "again, keep the data directory and report it"
        )

    # --- Comparing ------------------------------------------------------------------------------

    def _freeze_for_comparison(self) -> None:
        """Starts a flush, so that replicas can compare their tables at exactly the same LSN.

        Afterwards, the ``on_comparison`` callback receives a view of the flushed tables. If an
        earlier flush is still running, no more records are applied until it ends. The comparison is
        skipped if flushes are blocked or failing.
        """
        if self._is_held or self._is_closed or self.flush_error is not None:
            self._is_comparison_due = False
        elif self.store.frozen is None:
            self._is_comparison_due = False
            self._compared = self.store.applied_lsn, self._comparison
            self._submit_flush(self.store.freeze())

    def _report_comparison(self, flush: Flush) -> None:
        lsn, command = self._compared
        if self.on_comparison is not None and flush.meta.applied_lsn == lsn:
            self._compared = 0, command
            with suppress(PartitionUnavailable):  # too many readers
                self.on_comparison(lsn, command, self.store.kv_store.snapshot())

    # --- Flushing -------------------------------------------------------------------------------

    def flush(self, on_flushed: Callable[[], None]) -> None:
        """Flushes everything applied so far, then calls ``on_flushed``."""
        self._flush_waiters.append((self.store.applied_lsn, on_flushed))
        self._start_flush()

    def is_flushed(self) -> bool:
        """Returns whether every applied record has been flushed to disk."""
        return self.store.durable_lsn == self.store.applied_lsn

    def hold_flushes(self, on_idle: Callable[[], None]) -> None:
        """Blocks new flushes until ``release_flushes`` is called.

        ``on_idle`` is called as soon as no flush is running.

        To save all partitions at the same instant, first block flushes on every partition. Then
        call ``flush_held`` on all of them without yielding to the event loop.
        """
        self._is_held = True
        self._when_flushes_idle(on_idle)

    def flush_held(self, on_idle: Callable[[], None]) -> None:
        """Flushes all applied changes while ordinary flushes are blocked.

        ``hold_flushes`` must be in effect, and no flush may be running. ``on_idle`` is called when
        the flush ends. A halted partition skips the flush, but still calls ``on_idle``.
        """
        invariant(
            self._is_held and self.store.frozen is None,
            "flushes are held and none is in progress",
            partition=self.partition,
        )
        if self.halted is None and self.store.is_dirty():
            self._submit_flush(self.store.freeze())
        self._when_flushes_idle(on_idle)

    def release_flushes(self) -> None:
        """Allows ordinary flushes again after ``hold_flushes``.

        If a callback is still waiting for flushes to become idle, it is never called.
        """
        self._is_held = False
        self._on_flushes_idle = None
        if self._flush_waiters:
            self._start_flush()
        self._drain()

    def _when_flushes_idle(self, on_idle: Callable[[], None]) -> None:
        if self.store.frozen is None:
            on_idle()
        else:
            self._on_flushes_idle = on_idle

    def close(self) -> None:
        """Stops applying records and prevents any further flushes.

        Unflushed changes can be replayed from the log.
        """
        self._is_closed = True
        self._next_slice.cancel()
        self._committed.clear()
        if self._flush_timer is not None:
            self._flush_timer.cancel()

    def _schedule_flush(self) -> None:
        if self.store.active.bytes > MEMTABLE_FLUSH_BYTES and not self._is_flush_near:
            self._is_flush_near = True
            if self._flush_timer is not None:
                self._flush_timer.cancel()
            self._flush_timer = self._loop.call_later(_FLUSH_DELAY_SECONDS, self._on_flush_timer)
        elif self._flush_timer is None and self.store.is_dirty():
            self._flush_timer = self._loop.call_later(
                self.batch_delay_factor * MEMTABLE_FLUSH_INTERVAL_MS / 1000, self._on_flush_timer
            )

    def _on_flush_timer(self) -> None:
        self._flush_timer = None
        self._is_flush_near = False
        self._start_flush()

    def _start_flush(self) -> None:
        if self.halted is not None or self.store.frozen is not None:
            return
        if not self.store.is_dirty():
            self._report_flushed()
        elif not self._is_held:
            self._submit_flush(self.store.freeze())

    def _submit_flush(self, flush: Flush) -> None:
        if self._is_closed:
            return
        self._storage.submit(
            flush.run,
            lambda _: self._flush_done(flush),
            lambda error: self._flush_failed(flush, error),
        )

    def _flush_done(self, flush: Flush) -> None:
        if self._is_closed:
            return  # the tables are closed already
        if self.flush_error is not None:
            self.flush_error = None
            log.info("partition.flush.recovered", partition=self.partition)
        self.store.finish(flush)
        self._report_comparison(flush)
        if self._is_comparison_due:
            self._freeze_for_comparison()
        self._on_durable(self.partition, self.store.durable_lsn)
        self.on_tables_written()
        self._report_flushed()
        on_idle, self._on_flushes_idle = self._on_flushes_idle, None
        if on_idle is not None:
            on_idle()
        if self._flush_waiters:
            self._start_flush()
        self._drain()

    def _report_flushed(self) -> None:
        # Under load something is always unflushed, so each waiter has its own LSN.
        durable = self.store.durable_lsn
        due = [on_flushed for lsn, on_flushed in self._flush_waiters if lsn <= durable]
        self._flush_waiters = [waiting for waiting in self._flush_waiters if waiting[0] > durable]
        for on_flushed in due:
            on_flushed()

    def _flush_failed(self, flush: Flush, error: BaseException) -> None:
        if self._is_closed:
            return
        if isinstance(error, MapFull):
            if self.store.kv_store.grow():
                self._submit_flush(flush)
            else:  # the map can't grow while a snapshot is being copied
                self._loop.call_later(_FLUSH_RETRY_SECONDS, self._submit_flush, flush)
        elif isinstance(error, OSError):
            # Nothing is lost: the log keeps records until they are in the tables.
            if self.flush_error is None:
                log.error("partition.flush.failed", partition=self.partition, reason=error)
            self.flush_error = error
            self._is_comparison_due = False
            self._loop.call_later(_FLUSH_RETRY_SECONDS, self._submit_flush, flush)
            self._drain()
        elif isinstance(error, StoreUnreadable) and error.is_damaged and self.is_replicated:
            self.halt_for_repair(error)
            self.store.frozen = None  # it is discarded along with the tables
            on_idle, self._on_flushes_idle = self._on_flushes_idle, None
            if on_idle is not None:
                on_idle()
        else:
            self._on_failure(error)

    def _flush_inline(self) -> None:
        try:
            self.store.flush_inline()
        except OSError as error:
            raise DiskFull(
                f"the tables of partition {self.partition} can't be written ({error}): free some "
                "space or check the disk, then start the node again; nothing is lost, because the "
                "changes are in the log"
            ) from error


def origin_of(record: Record) -> Origin | None:
    """Returns the sender of a message between partitions, or None for any other record."""
    if record.producer_kind == _PARTITION:
        return Origin(record.producer_id, record.producer_seq)
    return None
