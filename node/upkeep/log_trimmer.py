"""Trims the logs of the partitions that this node leads, as far as the durability mode allows.

The leader trims its open segment on all replicas and removes closed segments from the chain. Each
node then deletes the log files that contain no live records. A replica that needs trimmed records
downloads tables instead, from a snapshot or another replica.

``trim_policy`` decides how far to trim.
"""

import asyncio
from collections.abc import Callable, Mapping

import msgspec

from perdure.cluster.control.control_plane import ControlPlane
from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.segment_chain import PartitionMeta
from perdure.cluster.protocol.trim_policy import (
    DurabilityMode,
    TrimCore,
    TrimFacts,
    TrimPolicy,
    TrimStatistics,
    adapt_policy,
    gather_durability,
)
from perdure.core.clock import Clock
from perdure.core.errors import PerdureError
from perdure.core.limits import TRIM_NEW_REPLICA_MS
from perdure.core.structured_logging import logger
from perdure.node.upkeep.replica import Replica

log = logger("partition")

# How often a leader re-evaluates its trim point.
TRIM_CHECK_MS = 2_000


WITHOUT_SNAPSHOTS = TrimPolicy(mode=DurabilityMode.REPLICAS, delay_ms=TRIM_NEW_REPLICA_MS)
"""The policy without snapshots: trim records once every replica has flushed them.

The delay protects a newly added replica that this node doesn't know about yet.
"""


class TrimmerPorts(msgspec.Struct, frozen=True, kw_only=True):
    """The node state that trimming decisions depend on."""

    plane: ControlPlane
    replicas: Mapping[int, Replica]
    clock: Clock
    policy: TrimPolicy
    # Returns the LSN up to which snapshots cover a partition, or None if they can't be relied on.
    archived_lsn: Callable[[int], int | None]
    # Returns the size of this node's log on disk.
    log_bytes: Callable[[], int]
    is_disk_full: Callable[[], bool]
    # Returns whether a partition's log holds erased data that must be removed urgently. If so, the
    # trim delay is shortened.
    is_urgent: Callable[[int], bool] = lambda _partition: False


class LogTrimmer:
    """A background task that trims the logs of locally led partitions."""

    def __init__(self, ports: TrimmerPorts) -> None:
        self._ports = ports
        self._plane = ports.plane
        self._cores: dict[tuple[int, int], TrimCore] = {}
        self._gone_since: dict[NodeId, int] = {}
        self._log_bytes = 0
        self._is_disk_full = False

    async def run(self, recycle: Callable[[], None]) -> None:
        """Periodically trims every partition that this node leads, until cancelled.

        ``recycle`` is called after each round to delete unused log files.
        """
        while True:
            await asyncio.sleep(TRIM_CHECK_MS / 1000)
            self._update_gone_nodes()
            led = self._plane.leaderships.led()
            self._cores = {term: core for term, core in self._cores.items() if term in led}
            self._log_bytes = self._ports.log_bytes()
            self._is_disk_full = self._ports.is_disk_full()
            for partition, epoch in led:
                try:
                    await self._trim_partition(partition, epoch)
                except PerdureError as failure:
                    log.warning("partition.trim.failed", partition=partition, reason=failure)
            recycle()

    def statistics(self) -> tuple[TrimStatistics, ...]:
        """Returns trimming statistics for each partition that this node leads."""
        return tuple(
            TrimStatistics(
                partition,
                max(0, self._ports.replicas[partition].committed_lsn - core.trimmed_lsn),
                core.floor_age_ms,
            )
            for (partition, _), core in sorted(self._cores.items())
        )

    async def _trim_partition(self, partition: int, epoch: int) -> None:
        meta = self._plane.membership.partitions[partition]
        replica = self._ports.replicas[partition]
        facts = self._read_facts(partition)
        policy = adapt_policy(self._ports.policy, facts)
        core = self._cores.setdefault((partition, epoch), TrimCore(policy, meta.trim_lsn - 1))
        core.policy = policy
        due = core.step(self._now(), gather_durability(policy, facts))
        if due is None:
            return
        replica.trim(due + 1)
        log.debug("partition.log.trimmed", partition=partition, lsn=due)
        if segment_chain.trim_prefix(meta, due + 1) != meta:
            await self._plane.membership.edit_partition(
                partition, lambda known: _trim_chain(known, due + 1)
            )

    def _read_facts(self, partition: int) -> TrimFacts:
        membership, detector, now = self._plane.membership, self._plane.detector, self._now()
        assert membership.cluster is not None  # known before any partition is led
        replicas = membership.partitions[partition].replicas
        writers = filter(None, map(detector.writer, replicas.all_nodes))
        return TrimFacts(
            cluster=membership.cluster,
            nodes=membership.nodes,
            replicas=replicas,
            reports={each.node: detector.replica_report(each, partition) for each in writers},
            dead_ms={node: now - since for node, since in self._gone_since.items()},
            committed_lsn=self._ports.replicas[partition].committed_lsn,
            archived_lsn=self._ports.archived_lsn(partition),
            log_bytes=self._log_bytes,
            is_disk_full=self._is_disk_full,
            is_urgent=self._ports.is_urgent(partition),
        )

    def _update_gone_nodes(self) -> None:
        detector, now = self._plane.detector, self._now()
        gone = [n for n in self._plane.membership.nodes if detector.state(n).is_gone]
        self._gone_since = {node: self._gone_since.get(node, now) for node in gone}

    def _now(self) -> int:
        return round(self._ports.clock.monotonic() * 1000)


def _trim_chain(known: PartitionMeta | None, below_lsn: int) -> PartitionMeta | None:
    if known is None:
        return None
    trimmed = segment_chain.trim_prefix(known, below_lsn)
    return trimmed if trimmed != known else None
