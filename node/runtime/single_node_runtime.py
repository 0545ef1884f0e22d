"""Log, tables and partitions of a single node, which leads all of them.

``open`` lists the steps from a data directory to running leaders, and ``close`` reverses them.
Everything outside (disk, tables, clock, randomness, threads, services) is a port, so the simulator
runs the same code.
"""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial

import msgspec

from perdure.cluster.log.group_commit import WalWriter, WalWriterStatistics
from perdure.cluster.log.log_server import LogServer
from perdure.cluster.log.segment_log import LogBatcher, SegmentLog
from perdure.cluster.log.takeover import Takeover
from perdure.cluster.protocol.segment_chain import PartitionMeta, last_unsafe_epoch
from perdure.cluster.protocol.trim_policy import TrimStatistics
from perdure.core.ids import PartitionId
from perdure.core.invariant import invariant
from perdure.core.limits import OWN_DISK_LAG_MS_MAX
from perdure.core.structured_logging import logger
from perdure.core.summary import NO_DURATIONS, SummaryStatistics
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.timers import Outgoing
from perdure.node.partition.gateway import LocalGateway, LocalPartition
from perdure.node.partition.leader import LeaderStatistics
from perdure.node.partition.processor import Processor, ProcessorStatistics, Proposed
from perdure.node.runtime.call_placement import CallPlacement
from perdure.node.runtime.disk_space import DiskSpace, DiskStatistics
from perdure.node.runtime.identity import Identity
from perdure.node.runtime.interfaces import RuntimeOptions, RuntimePorts
from perdure.node.runtime.partition_factory import PartitionFactory
from perdure.node.runtime.recovery import Recovery
from perdure.node.schedules.statistics import NO_SCHEDULES, ScheduleStatistics
from perdure.node.sources.statistics import NO_SOURCES, SourceStatistics
from perdure.storage.wal import WalStatistics

log = logger("node")

_FLUSH_POLL_S = 0.1  # a failed flush calls nothing back


class BootStatistics(msgspec.Struct, frozen=True):
    """Findings while the log was opened.

    ``torn_at``: position at which an incomplete last write was cut off.
    """

    frames_scanned: int
    records_replayed: int
    torn_at: str | None


class PartitionStatistics(msgspec.Struct, frozen=True):
    """Statistics of a partition's processor and leader on this node."""

    partition: PartitionId
    processor: ProcessorStatistics
    leader: LeaderStatistics


class RuntimeStatistics(msgspec.Struct, frozen=True):
    """Statistics of the log and the partitions.

    ``is_single_node``: no other node can lead. ``trims``: of the partitions led here, only in a
    cluster.
    """

    wal: WalStatistics
    writer: WalWriterStatistics
    boot: BootStatistics
    partitions: tuple[PartitionStatistics, ...]
    is_single_node: bool = True
    trims: tuple[TrimStatistics, ...] = ()
    commits: SummaryStatistics = NO_DURATIONS
    schedules: ScheduleStatistics = NO_SCHEDULES
    sources: SourceStatistics = NO_SOURCES
    disk: DiskStatistics = DiskStatistics()

    @property
    def is_disk_full(self) -> bool:
        """True if new work is refused for lack of space, or tables can't be written."""
        is_unwritable = any(each.processor.is_unwritable for each in self.partitions)
        return self.writer.is_full or is_unwritable or self.disk.is_short


def partition_statistics(local: LocalPartition) -> PartitionStatistics:
    """Returns the statistics of a partition on this node."""
    processor = local.processor
    return PartitionStatistics(
        processor.partition, processor.statistics(), local.leader.statistics()
    )


async def flush_at_end(processor: Processor) -> None:
    """Flushes the tables before a stop. If the disk rejects them, the log still has everything."""
    flushed = asyncio.Event()
    if processor.halted is None:
        processor.flush(flushed.set)
    while not (flushed.is_set() or processor.halted is not None or processor.is_unwritable):
        with suppress(TimeoutError):
            async with asyncio.timeout(_FLUSH_POLL_S):
                await flushed.wait()


class SingleNodeRuntime:
    """Runs all partitions on one node, from ``open`` to ``close``."""

    def __init__(self, identity: Identity, ports: RuntimePorts, options: RuntimeOptions) -> None:
        self.identity = identity
        self.clock = ports.clock
        self._ports = ports
        self._options = options
        routes = (self._route_message, self._route_applied, self._route_dropped)
        self._factory = PartitionFactory(identity, ports, options, routes, self._on_durable)
        self._recovery = Recovery(identity, ports, options.apply_version)
        self.writer: WalWriter
        self.log_server: LogServer
        self._batcher: LogBatcher
        self.partitions: list[LocalPartition] = []
        self.disk_space = DiskSpace(ports, self.partitions)
        placement = CallPlacement(identity.partition_count, lambda _: True, options.slots)
        self.gateway = LocalGateway(self.partitions, placement.place)
        self.boot_statistics = BootStatistics(0, 0, None)

    # --- Opening --------------------------------------------------------------------------------

    async def open(self) -> None:
        """Recovers from the data directory, and leads every partition.

        Raises:
            PerdureError: the data directory can't be used. Only the partitions' epochs were
                changed.
        """
        recovery = self._recovery
        await recovery.open()
        self.writer, self.log_server = await recovery.take_over()
        for partition, env in zip(recovery.partitions, recovery.tables, strict=True):
            store = PartitionStore(env, self.identity.fingerprint, partition)
            self.partitions.append(self._factory.create(store, partition))
        self._replay()
        self.disk_space.start(self.writer)
        await self._lead(recovery.takeovers)
        self.recycle()

    def _replay(self) -> None:
        replayed = 0
        for local in self.partitions:
            processor = local.processor
            replayed += processor.replay(self._recovery.unapplied(processor.partition))
            processor.leader = local.leader
        found = self._recovery
        self.boot_statistics = BootStatistics(found.frames_scanned, replayed, found.torn_at)

    async def _lead(self, takeovers: list[Takeover]) -> None:
        decided = asyncio.Event()
        waiting = len(self.partitions)

        def on_decided() -> None:
            nonlocal waiting
            waiting -= 1
            if waiting == 0:
                decided.set()

        batcher = self._batcher = LogBatcher(self.writer)
        for local, takeover in zip(self.partitions, takeovers, strict=True):
            self._start_term(local, takeover, batcher, on_decided)
        await decided.wait()
        for local in self.partitions:
            local.leader.raise_apply_version(self._options.apply_version)

    def _start_term(
        self,
        local: LocalPartition,
        takeover: Takeover,
        batcher: LogBatcher,
        on_decided: Callable[[], None],
    ) -> None:
        opened = takeover.opened
        segment_log: SegmentLog[Proposed] = SegmentLog(
            opened,
            self.identity.member,
            self.log_server,
            batcher,
            partial(local.processor.on_committed, opened.epoch),
            partial(self._on_log_stopped, local.processor.partition),
        )
        announcement = self._factory.announcement(opened.epoch)
        lost_epoch = last_unsafe_epoch(takeover.meta)
        local.leader.start_term(segment_log, announcement, on_decided, lost_epoch=lost_epoch)

    # --- While it runs --------------------------------------------------------------------------

    def on_catalogue_change(self) -> None:
        """Retries attempts that failed because a deployment was missing in the registry."""
        for local in self.partitions:
            local.leader.invoker.on_catalogue_change()
            local.leader.delay_scan.start()
        self._factory.on_catalogue_change()

    def on_processes(self, host: str, count: int) -> None:
        """Notes how many processes of a program's version are connected."""
        self._factory.on_processes(host, count)
        for local in self.partitions:
            local.leader.invoker.on_catalogue_change()

    @property
    def metas(self) -> Mapping[int, PartitionMeta]:
        """Chains of all partitions, as this node has written them to their registers."""
        return self._recovery.chains

    @property
    def is_unwritable(self) -> bool:
        """True if the log rejects records for lack of space, or tables can't be written."""
        return self.writer.is_full or any(
            local.processor.is_unwritable for local in self.partitions
        )

    @property
    def is_disk_full(self) -> bool:
        """True if new work is refused, because only the reserve is free, or not even that."""
        return self.disk_space.is_short or self.is_unwritable

    @property
    def is_disk_unfit(self) -> bool:
        """True if the disk is full or doesn't respond."""
        return self.is_disk_full or self.writer.is_stuck(OWN_DISK_LAG_MS_MAX)

    def statistics(self) -> RuntimeStatistics:
        """Returns statistics of log and partitions. Call it only after ``open``."""
        wal = self._recovery.wal
        invariant(wal is not None, "the runtime is open")
        assert wal is not None
        partitions = tuple(map(partition_statistics, self.partitions))
        return RuntimeStatistics(
            wal.statistics(),
            self.writer.statistics(),
            self.boot_statistics,
            partitions,
            commits=self._batcher.commits.statistics(),
            schedules=self._factory.schedulers.statistics(),
            sources=self._factory.sources.statistics(),
            disk=self.disk_space.statistics(),
        )

    def _route_message(
        self, source: PartitionId, target: int, sequence: int, message: Outgoing
    ) -> int:
        return self.partitions[target].leader.receive(source, sequence, message)

    def _route_applied(self, target: PartitionId, source: int, sequence: int) -> None:
        self.partitions[source].leader.outbox_sender.on_applied(target, sequence)

    def _route_dropped(self, source: PartitionId, target: int, sequence: int) -> None:
        self.partitions[target].leader.skip_messages(source, sequence)

    def _on_durable(self, partition: PartitionId, lsn: int) -> None:
        self.disk_space.measure()
        self._recovery.durable_lsns[partition] = lsn
        opened = self._recovery.chains[partition].chain[-1]
        if lsn >= opened.base_lsn:
            self.log_server.trim((partition, opened.index), lsn + 1 - opened.base_lsn)
        self.recycle()

    def recycle(self) -> None:
        """Frees the log files that are no longer needed, in the background."""
        recovery = self._recovery
        if recovery.wal is not None and recovery.wal.statistics().files > 1:
            self.writer.recycle(recovery.is_dead)

    def _on_log_stopped(self, partition: PartitionId, reason: str) -> None:
        log.error("partition.log.stopped", partition=partition, reason=reason)
        self.partitions[partition].leader.step_down()

    # --- Closing --------------------------------------------------------------------------------

    async def close(self) -> None:
        """Stops leading, flushes the tables, and closes log and tables."""
        for local in self.partitions:
            local.leader.step_down()
        await asyncio.gather(*(flush_at_end(local.processor) for local in self.partitions))
        await self.abandon()

    async def abandon(self) -> None:
        """Closes everything at once, without flushing. The log has what the tables lack."""
        for local in self.partitions:
            # Streams that end later must not read closed tables.
            local.leader.step_down()
            local.processor.close()
        self.disk_space.close()
        self._recovery.close()
