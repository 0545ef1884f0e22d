"""Trims the logs of the partitions that this node leads, as far as the durability mode allows.

The leader trims its open segment on all replicas and removes closed segments from the chain. Each
node then deletes the log files that contain no live records. A replica that needs trimmed records
downloads tables instead, from a snapshot or another replica.

Without snapshots, an under-replicated partition is never trimmed, because its new replicas need the
log from the first record.
"""

import asyncio
from collections.abc import Callable, Mapping

import msgspec
from msgspec.structs import replace

from perdure.cluster.control.control_plane import ControlPlane
from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import ZoneQuorum
from perdure.cluster.protocol.segment_chain import PartitionMeta
from perdure.cluster.protocol.trim_policy import (
    Durability,
    DurabilityMode,
    ReplicaDurability,
    TrimCore,
    TrimPolicy,
    TrimStatistics,
    failure_domains,
    required_domains,
)
from perdure.core.clock import Clock
from perdure.core.errors import PerdureError
from perdure.core.limits import DEAD_REPLICA_LAG_BYTES_MAX, TRIM_NEW_REPLICA_MS
from perdure.core.structured_logging import logger
from perdure.node.runtime.partition_replica import PartitionReplica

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
    replicas: Mapping[int, PartitionReplica]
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
        self._lag_bytes = 0

    async def run(self, recycle: Callable[[], None]) -> None:
        """Periodically trims every partition that this node leads, until cancelled.

        ``recycle`` is called after each round to delete unused log files.
        """
        while True:
            await asyncio.sleep(TRIM_CHECK_MS / 1000)
            self._update_gone_nodes()
            led = self._plane.leaderships.led()
            self._cores = {term: core for term, core in self._cores.items() if term in led}
            # All partitions share one disk, so use the size of the whole log as a proxy for lag.
            is_full = self._ports.is_disk_full()
            self._lag_bytes = DEAD_REPLICA_LAG_BYTES_MAX + 1 if is_full else self._ports.log_bytes()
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
        core = self._cores.get((partition, epoch))
        if core is None:
            core = self._cores[partition, epoch] = TrimCore(self._policy(), meta.trim_lsn - 1)
        delay_ms = self._ports.policy.delay_ms
        if self._ports.is_urgent(partition):
            delay_ms = min(delay_ms, TRIM_NEW_REPLICA_MS)
        core.policy = replace(core.policy, delay_ms=delay_ms)
        replica = self._ports.replicas[partition]
        domains = failure_domains(self._plane.membership.nodes)
        replicas = [self._durability(n, partition, domains.get(n)) for n in meta.replicas.all_nodes]
        nodes = [self._durability(node, partition, domain) for node, domain in domains.items()]
        cluster = self._plane.membership.cluster
        has_zone_quorum = cluster is not None and cluster.zone_quorum is ZoneQuorum.ON
        durability = Durability(
            committed_lsn=replica.committed_lsn,
            archived_lsn=self._ports.archived_lsn(partition),
            replicas=replicas if len(meta.replicas.current) >= self._replicas_wanted() else [],
            domains_min=required_domains(self._policy(), nodes, has_zone_quorum=has_zone_quorum),
        )
        due = core.step(self._now(), durability)
        if due is None:
            return
        replica.trim(due + 1)
        log.debug("partition.log.trimmed", partition=partition, lsn=due)
        if segment_chain.trim_prefix(meta, due + 1) != meta:
            await self._plane.membership.edit_partition(
                partition, lambda known: _trim_chain(known, due + 1)
            )

    def _policy(self) -> TrimPolicy:
        """Adapts the configured trim policy to the current cluster.

        Without snapshots, a record can be trimmed only after enough replicas have flushed it. The
        policy's ``copies_min`` field says how many. To preserve redundancy, this number is the
        log's replication factor, capped at the intended number of replicas.
        """
        cluster = self._plane.membership.cluster
        assert cluster is not None  # known before any partition is led
        return replace(
            self._ports.policy, copies_min=min(cluster.replication, self._replicas_wanted())
        )

    def _replicas_wanted(self) -> int:
        """Returns how many replicas a partition should have, limited by the number of nodes."""
        membership = self._plane.membership
        assert membership.cluster is not None
        workers = sum(value.may_work for value in membership.nodes.values())
        return min(membership.cluster.partition_replicas, workers)

    def _durability(self, node: NodeId, partition: int, domain: str | None) -> ReplicaDurability:
        gone_since = self._gone_since.get(node)
        dead_ms = self._now() - gone_since if gone_since is not None else None
        detector = self._plane.detector
        run = detector.writer(node)
        report = detector.replica_report(run, partition) if run is not None else None
        return ReplicaDurability(
            node=node,
            durable_lsn=report.durable_lsn if report is not None else 0,
            dead_ms=dead_ms,
            lag_bytes=self._lag_bytes,
            domain=domain,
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
