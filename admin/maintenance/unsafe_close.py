"""Unsafe close: ends a log segment without a quorum, after too many disks have been lost.

This is a last resort, because acknowledged records may be lost. ``examine`` is read-only. ``allow``
records the operator's authorization in the partition's register, and the next leader closes the
segment during its takeover.
"""

import asyncio
from collections.abc import Mapping

from perdure.cluster.control.membership import Membership
from perdure.cluster.log.consistency_check import Verifier
from perdure.cluster.log.log_server import LogServer
from perdure.cluster.log.log_server_rpc import query_replica
from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.log_messages import GetSegmentStates
from perdure.cluster.protocol.log_types import Member, NodeId, SegmentState
from perdure.cluster.protocol.membership import Nodes
from perdure.cluster.protocol.node_names import names_of
from perdure.cluster.protocol.segment_chain import PartitionMeta, SegmentMeta
from perdure.cluster.protocol.unsafe_close import (
    UnsafeCloseAssessment,
    examine,
    is_permanently_lost,
)
from perdure.cluster.transport.interface import Transport
from perdure.core.clock import Clock
from perdure.core.errors import UnsafeCloseRefused
from perdure.core.limits import RECOVERY_REQUEST_MS
from perdure.core.structured_logging import logger

log = logger("log")

_TIMEOUT_S = RECOVERY_REQUEST_MS / 1000


class UnsafeCloser:
    """Lets an operator close a log segment that has lost its quorum, at the risk of data loss.

    ``transport`` is None on a single node.
    """

    def __init__(self, server: LogServer, transport: Transport | None, clock: Clock) -> None:
        self._server = server
        self._transport = transport
        self._clock = clock
        self._verifier = Verifier(server, transport)

    async def examine(
        self,
        partition: int,
        meta: PartitionMeta,
        nodes: Nodes,
        tables: Mapping[NodeId, int],
        applied_epoch: int = 0,
    ) -> UnsafeCloseAssessment:
        """Asks the replicas which records of a partition's open log segment have survived.

        The result says whether the segment may be closed without a quorum, and where it would end.

        Args:
            tables: The last applied LSN on each live node.
            applied_epoch: The highest epoch that any of those nodes has applied.

        Raises:
            UnsafeCloseRefused: The partition has no open segment.
        """
        opened = segment_chain.open_segment(meta)
        if opened is None:
            raise UnsafeCloseRefused(f"partition {partition} has no open segment")
        states = await self._request_states(partition, opened)
        given_up = {member for member in opened.nodeset if is_permanently_lost(nodes, member)}
        is_short = not opened.rule.is_seal_quorum([m.node for m in states.keys() - given_up])
        holes = await self._find_holes(partition, meta, nodes) if is_short else []
        if is_short and meta.witnesses:  # completing the chain may have moved the log's start
            holes.append((0, meta.trim_lsn))
        return examine(opened, states, given_up, tables, holes, applied_epoch)

    async def allow(
        self, membership: Membership, partition: int, examined: UnsafeCloseAssessment, by: str
    ) -> PartitionMeta:
        """Authorizes the partition's next leader to close the open log segment without a quorum.

        ``examined`` is the result of ``examine``, and ``by`` names the operator. Returns the
        partition's updated metadata, which records the authorization.

        Raises:
            UnsafeCloseRefused: ``examined`` forbids closing, or the segment is no longer open.
            MetadataConflict, MetadataUnavailable: The metadata can't currently be written.
        """
        if examined.refusal is not None:
            raise UnsafeCloseRefused(
                f"segment {examined.segment.index} of partition {partition}: {examined.refusal}"
            )
        close = examined.close(by, self._clock.now_ms())
        meta = await membership.edit_partition(
            partition,
            lambda known: segment_chain.allow_unsafe_close(known, close) if known else None,
        )
        if meta is None or meta.allowed != close:
            raise UnsafeCloseRefused(
                f"segment {close.segment} of partition {partition} is no longer open: examine the "
                "log again"
            )
        log.error(
            "log.segment.unsafe_close_allowed",
            partition=partition,
            segment=close.segment,
            tail_lsn=examined.tail_lsn,
            begins_lsn=examined.begins_lsn,
            nodes=[member.node for member in close.counted],
            node_names=names_of(member.node for member in close.counted),
            by=by,
        )
        return meta

    async def _request_states(
        self, partition: int, segment: SegmentMeta
    ) -> dict[Member, SegmentState | None]:
        states = await asyncio.gather(
            *(self._request_state(partition, segment, member) for member in segment.nodeset)
        )
        return {
            member: response[0]
            for member, response in zip(segment.nodeset, states, strict=True)
            if response is not None
        }

    async def _request_state(
        self, partition: int, segment: SegmentMeta, member: Member
    ) -> tuple[SegmentState | None] | None:
        """Requests the state of a segment from one replica.

        Returns ``(state,)`` if the replica stores part of the segment, ``(None,)`` if it confirms
        that it doesn't, and None if there is no authoritative response.
        """
        request = GetSegmentStates((segment.params(partition).ref,))
        response = await query_replica(self._server, self._transport, member, request)
        if response is None or response.member != member or not response.is_authoritative:
            return None
        return (response.states[0],)

    async def _find_holes(
        self, partition: int, meta: PartitionMeta, nodes: Nodes
    ) -> list[tuple[int, int]]:
        """Returns the ranges of committed records that no replica stores.

        Records that may still be on an unreachable replica are omitted, unless its disk has been
        declared lost.
        """
        reports = await self._verifier.verify(partition, meta)
        return [
            (hole.lower, hole.upper)
            for report in reports
            if all(is_permanently_lost(nodes, member) for member in report.absent)
            for hole in report.missing
        ]
