"""A participant in the barrier protocol that takes a consistent snapshot of a cluster.

The coordinator (``cluster_snapshot.py``) drives all leaders through four steps. Every leader must
complete a step before any leader starts the next:

1. *hold*: block new flushes, and wait for the running flush to finish.
2. *pause*: stop applying records.
3. *freeze*: confirm leadership with a quorum, freeze the applied state, resume applying, and flush
   the frozen state.
4. *store*: copy, upload and publish the tables.

The snapshot captures the moment between the last pause and the first freeze, when no partition is
applying records and each has exactly one leader. Side effects follow only from applied records, so
a record that is missing from the snapshot has had no effect yet. The snapshot also contains every
write that was acknowledged before it was requested.

If the coordinator fails or is too slow, each node resumes after a timeout, and then refuses to
freeze. Consistency therefore doesn't depend on the timeout, which may differ between nodes. The
coordinator verifies the cut against the partitions' message counters (``check_cut``).
"""

import asyncio
from collections.abc import Sequence

import msgspec

from perdure.cluster.protocol.message_codec import Peer
from perdure.cluster.transport.deferred_responses import DeferredResponses
from perdure.cluster.transport.interface import Respond, Transport
from perdure.core.errors import PartitionUnavailable, SnapshotsUnavailable
from perdure.core.limits import SNAPSHOT_CUT_MS, SNAPSHOT_KEEP_MS, SNAPSHOT_PAUSE_MS
from perdure.core.timer import Timer
from perdure.node.partition.gateway import LocalPartition
from perdure.node.partition.processor import Processor
from perdure.node.snapshots.formats.snapshot_format import SetMember
from perdure.node.snapshots.sets.consistent_cut import (
    HeldPartition,
    MessageCounters,
    hold_all,
    read_counters,
    start_all,
)
from perdure.node.snapshots.sets.messages import CutDone, CutStep, CutStored, ReleaseCut, StoreCut
from perdure.node.snapshots.sets.writer import BUSY, SnapshotWriter

HOLD, PAUSE, FREEZE = "hold", "pause", "freeze"


class _Cut(msgspec.Struct, eq=False):
    """This node's state for a snapshot in progress."""

    token: int
    partitions: list[LocalPartition]
    pause_ms: int
    is_holding: bool = True
    is_paused: bool = False
    is_over: bool = False
    held: list[HeldPartition] = msgspec.field(default_factory=list[HeldPartition])
    # Aborts the snapshot if the coordinator doesn't request the next step in time.
    timer: Timer = msgspec.field(default_factory=Timer)

    @property
    def processors(self) -> list[Processor]:
        return [item.processor for item in self.partitions]


class SnapshotBarrier:
    """Executes the barrier steps on this node, for one snapshot at a time."""

    def __init__(
        self,
        partitions: Sequence[LocalPartition],
        transport: Transport,
        writer: SnapshotWriter,
        partition_count: int,
    ) -> None:
        self._partitions = {int(local.processor.partition): local for local in partitions}
        self._writer = writer
        self._partition_count = partition_count
        self._cut: _Cut | None = None
        # The tokens of steps whose tasks haven't started yet. A release can overtake them.
        self._queued: set[int] = set()
        self._is_closed = False
        self._replies = DeferredResponses()
        transport.serve(CutStep, self._serve_step)
        transport.serve(StoreCut, self._serve_store)
        transport.serve(ReleaseCut, lambda _peer, message, _respond: self.release(message.token))

    async def step(
        self, token: int, step: str, partitions: Sequence[int], pause_ms: int = 0
    ) -> tuple[MessageCounters, ...]:
        """Runs the *hold*, *pause* or *freeze* step of the barrier protocol.

        ``token`` identifies the snapshot, and ``pause_ms`` overrides the limit of its pause.
        *Freeze* returns the partitions' message counters, which the coordinator checks for
        consistency. The other steps return an empty tuple.

        Raises:
            PerdureError: The step failed, which aborts the snapshot.
        """
        try:
            if step == HOLD:
                return await self._hold(token, partitions, pause_ms or SNAPSHOT_PAUSE_MS)
            cut = self._current(token)
            if step == PAUSE:
                return self._pause(cut)
            return await self._freeze(cut)
        except BaseException:  # bulkhead: resumes the partitions, then raises the error again
            self.release(token)
            raise

    async def store(self, token: int, pinned: frozenset[str]) -> list[SetMember]:
        """Uploads the tables captured by the *freeze* step, and returns the published snapshots.

        ``pinned`` contains the IDs of older snapshots that must stay published because they belong
        to a snapshot set.

        Raises:
            PerdureError: At least one snapshot couldn't be published.
        """
        cut = self._current(token)
        if len(cut.held) != len(cut.partitions):
            raise SnapshotsUnavailable("snapshot aborted: this node hasn't frozen its tables")
        held, cut.held = cut.held, []
        self._end(cut)
        self._writer.is_busy = True
        try:
            copies = await self._writer.copy(held)
            return await self._writer.store(held, copies, pinned)
        finally:
            self._writer.is_busy = False

    def release(self, token: int) -> None:
        """Aborts the snapshot identified by ``token``, and resumes the partitions.

        Does nothing unless that snapshot is in progress.
        """
        self._queued.discard(token)
        if self._cut is not None and self._cut.token == token:
            self._end(self._cut)

    def close(self) -> None:
        """Aborts the snapshot in progress, cancels pending requests, and rejects later ones."""
        self._is_closed = True
        if self._cut is not None:
            self._end(self._cut)
        self._replies.close()

    # --- Steps ----------------------------------------------------------------------------------

    async def _hold(
        self, token: int, partitions: Sequence[int], pause_ms: int
    ) -> tuple[MessageCounters, ...]:
        self._check_open()
        if self._writer.is_generation_outdated():
            raise PartitionUnavailable("this node is still switching to a new snapshot generation")
        if self._writer.is_busy:
            raise SnapshotsUnavailable(BUSY)
        led = [self._led_partition(partition) for partition in partitions]
        cut = self._cut = _Cut(token, led, pause_ms)
        self._writer.is_busy = True
        self._expire(cut, SNAPSHOT_CUT_MS)
        await self._wait(cut, start_all([item.hold_flushes for item in cut.processors]))
        await self._writer.load_latest(cut.processors)
        self._check(cut)
        return ()

    def _pause(self, cut: _Cut) -> tuple[MessageCounters, ...]:
        cut.is_paused = True
        for processor in cut.processors:
            processor.pause()
        self._expire(cut, cut.pause_ms)
        return ()

    async def _freeze(self, cut: _Cut) -> tuple[MessageCounters, ...]:
        if not cut.is_paused:
            raise SnapshotsUnavailable("snapshot aborted: this node had not paused")
        await asyncio.gather(*(item.leader.confirm() for item in cut.partitions))
        self._check(cut)
        if not cut.is_paused:
            raise SnapshotsUnavailable("snapshot aborted: this node was paused for too long")
        # This freezes every memtable synchronously, so applying can resume before the flushes end.
        flushed = start_all([processor.flush_held for processor in cut.processors])
        self._resume(cut)
        self._expire(cut, SNAPSHOT_KEEP_MS)
        await self._wait(cut, flushed)
        cut.held = hold_all(cut.processors, self._writer.ports.hold)
        counters: list[MessageCounters] = []
        for processor in cut.processors:
            counters.append(self._count(processor))
            await asyncio.sleep(0)  # Yield, because each count reads rows for every partition.
        self._check(cut)
        self._release_flushes(cut)
        return tuple(counters)

    def _count(self, processor: Processor) -> MessageCounters:
        tables = processor.store.kv_store.snapshot()
        try:
            lsn = processor.store.durable_lsn
            return read_counters(processor.partition, lsn, tables, self._partition_count)
        finally:
            tables.close()

    # --- Private --------------------------------------------------------------------------------

    def _led_partition(self, partition: int) -> LocalPartition:
        local = self._partitions.get(partition)
        if local is None or not local.leader.is_leading:
            raise PartitionUnavailable(f"partition {partition} is not led by this node")
        local.processor.check_available()
        return local

    def _check_open(self) -> None:
        if self._is_closed:
            raise SnapshotsUnavailable("snapshot aborted: this node is stopping")

    def _current(self, token: int) -> _Cut:
        self._check_open()
        if self._cut is None or self._cut.token != token:
            raise SnapshotsUnavailable("snapshot aborted: this node timed out and resumed")
        self._check(self._cut)
        return self._cut

    def _check(self, cut: _Cut) -> None:
        if cut.is_over:
            raise SnapshotsUnavailable("snapshot aborted: this node timed out and resumed")
        for item in cut.partitions:
            item.processor.check_available()

    async def _wait(self, cut: _Cut, done: asyncio.Event) -> None:
        try:
            async with asyncio.timeout(SNAPSHOT_CUT_MS / 1000):
                await done.wait()
        except TimeoutError as error:
            raise SnapshotsUnavailable(
                "the partitions' tables can't be flushed: see partition.flush.failed in the log"
            ) from error
        self._check(cut)

    def _expire(self, cut: _Cut, delay_ms: int) -> None:
        cut.timer.start(delay_ms / 1000, self._end, cut)

    def _resume(self, cut: _Cut) -> None:
        if cut.is_paused:
            cut.is_paused = False
            for processor in cut.processors:
                processor.resume()

    def _end(self, cut: _Cut) -> None:
        if cut.is_over:
            return
        cut.is_over = True
        if self._cut is cut:
            self._cut = None
        cut.timer.cancel()
        for item in cut.held:
            item.tables.release()
        cut.held = []
        self._writer.is_busy = False
        self._release_flushes(cut)
        self._resume(cut)

    @staticmethod
    def _release_flushes(cut: _Cut) -> None:
        if cut.is_holding:
            cut.is_holding = False
            for processor in cut.processors:
                processor.release_flushes()

    # --- Request handlers -----------------------------------------------------------------------

    def _serve_step(self, _: Peer, request: CutStep, respond: Respond) -> None:
        async def work() -> CutDone:
            if request.token not in self._queued:
                raise SnapshotsUnavailable("snapshot aborted by the node that requested it")
            self._queued.remove(request.token)
            return CutDone(
                await self.step(request.token, request.step, request.partitions, request.pause_ms)
            )

        self._queued.add(request.token)
        self._replies.start(work(), respond)

    def _serve_store(self, _: Peer, request: StoreCut, respond: Respond) -> None:
        async def work() -> CutStored:
            return CutStored(tuple(await self.store(request.token, frozenset(request.pinned))))

        self._replies.start(work(), respond)
