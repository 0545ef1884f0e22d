"""Re-replicates log segments that have too few copies, or a disk that is lost or draining."""

import asyncio

from perdure.cluster.control.control_plane import ControlPlane
from perdure.cluster.log.log_server import LogServer
from perdure.cluster.log.segment_copy import SegmentCopy
from perdure.cluster.protocol.log_types import Member
from perdure.cluster.protocol.membership import ClusterMeta
from perdure.cluster.protocol.node_names import names_of
from perdure.cluster.protocol.segment_chain import SegmentMeta
from perdure.cluster.protocol.segment_moves import move_segment, segments_to_move
from perdure.cluster.protocol.unsafe_close import is_permanently_lost
from perdure.core.errors import PartitionUnavailable, PerdureError
from perdure.core.structured_logging import logger
from perdure.core.task_set import cancel_and_wait
from perdure.core.task_supervisor import Supervisor

log = logger("log")

# The backoff after a failed copy. It is exponential because every attempt reads the log.
COPY_RETRY_MS = 1_000
COPY_RETRY_MS_MAX = 60_000


class LogMover:
    """Copies closed log segments to healthy nodes, to replace replicas that are lost or draining.

    Each node does this for the partitions that it leads. Segments are copied one at a time, which
    leaves most disk and network bandwidth for calls.
    """

    def __init__(self, plane: ControlPlane, server: LogServer, supervisor: Supervisor) -> None:
        self._plane = plane
        self._server = server
        self._supervisor = supervisor
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False
        # The led partitions and the cluster's settings at the last check.
        self._checked: tuple[list[tuple[int, int]], ClusterMeta | None] | None = None
        plane.membership.on_nodes(self._invalidate)
        plane.membership.on_partition(lambda _partition, _meta: self._invalidate())

    def check(self) -> None:
        """Starts a background copy if any log segment needs new replicas. Call it periodically."""
        state = self._plane.leaderships.led(), self._plane.membership.cluster
        is_busy = self._task is not None and not self._task.done()
        if self._is_closed or is_busy or state == self._checked:
            return
        self._checked = state
        if self._due():
            self._task = self._supervisor.start("log.copy", self._run())

    async def aclose(self) -> None:
        """Stops the mover, and cancels any copy in progress.

        The partition's next leader will resume the copy.
        """
        self._is_closed = True
        if self._task is not None:
            await cancel_and_wait(self._task)

    def _invalidate(self) -> None:
        self._checked = None

    def _due(self, only: int | None = None) -> list[tuple[int, SegmentMeta]]:
        membership = self._plane.membership
        assert membership.cluster is not None
        nodes, copies = membership.nodes, membership.cluster.replication
        return [
            (partition, segment)
            for partition, _ in self._plane.leaderships.led()
            if only in (None, partition)
            for segment in segments_to_move(nodes, membership.partitions[partition], copies)
        ]

    async def _run(self) -> None:
        pause_ms = COPY_RETRY_MS
        while due := self._due():
            moved = [await self._try_move(partition, segment) for partition, segment in due]
            if not all(moved):
                await asyncio.sleep(pause_ms / 1000)
                pause_ms = min(2 * pause_ms, COPY_RETRY_MS_MAX)

    async def _try_move(self, partition: int, segment: SegmentMeta) -> bool:
        if (partition, segment) not in self._due(partition):
            return True  # trimmed or handed over while other segments were copied
        try:
            await self._move(partition, segment)
        except PerdureError as failure:
            log.warning(
                "log.copy.failed", partition=partition, segment=segment.index, reason=failure
            )
            return False
        return True

    async def _move(self, partition: int, segment: SegmentMeta) -> None:
        plane, membership = self._plane, self._plane.membership
        meta, version = membership.partitions[partition], membership.partition_version(partition)
        opened = meta.chain[-1]
        sources = list(filter(self._is_running, segment.nodeset))
        targets = [
            member
            for member in filter(self._is_running, opened.nodeset)
            if not plane.detector.report_of(member.node).is_disk_unfit
        ]
        if not opened.rule.is_write_quorum([member.node for member in targets]):
            raise PartitionUnavailable("too few nodes are running and have free disk space")
        copy = SegmentCopy(partition, meta, version, segment, self._server, plane.transport)
        first = await copy.run(sources, targets)
        # Switch the nodeset only after a write quorum of it has every record (I-11).
        await membership.edit_partition(
            partition, lambda known: move_segment(known, segment, opened, first) if known else None
        )
        nodes = [member.node for member in targets]
        log.info(
            "log.segment.copied",
            partition=partition,
            segment=segment.index,
            nodes=nodes,
            node_names=names_of(nodes),
        )

    def _is_running(self, member: Member) -> bool:
        is_lost = is_permanently_lost(self._plane.membership.nodes, member)
        return not is_lost and not self._plane.detector.state(member.node).is_gone
