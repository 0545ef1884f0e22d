"""Copies a closed segment to other replicas, so that a disk can be retired.

Copying uses the same RPCs as recovery and consistency checks. Each target receives only the records
that it lacks, so an interrupted copy is cheap to retry.
"""

from collections.abc import Sequence
from typing import TypeVar

from perdure.cluster.log.consistency_check import VERIFY_WINDOW_RECORDS, coverage, read_digest
from perdure.cluster.log.log_server import LogServer
from perdure.cluster.log.log_server_rpc import query_replica
from perdure.cluster.log.segment_recovery import read_sealed
from perdure.cluster.protocol.log_messages import (
    CloseSegment,
    Extent,
    GetSegmentStates,
    RepairSegment,
    SealSegment,
)
from perdure.cluster.protocol.log_types import Member, SegmentState
from perdure.cluster.protocol.message_codec import Request
from perdure.cluster.protocol.node_names import name_of
from perdure.cluster.protocol.segment_chain import PartitionMeta, SegmentMeta, unsafe_close_of
from perdure.cluster.transport.interface import Transport
from perdure.core.errors import PartitionUnavailable

R = TypeVar("R")


class SegmentCopy:
    """One attempt to copy a closed segment to other replicas.

    ``meta`` is the partition's register, which must list ``segment`` as closed, and ``version`` is
    that register's version.
    """

    def __init__(
        self,
        partition: int,
        meta: PartitionMeta,
        version: int,
        segment: SegmentMeta,
        server: LogServer,
        transport: Transport,
    ) -> None:
        assert segment.tail_lsn is not None
        self._ref = segment.params(partition).ref
        self._base_lsn = segment.base_lsn
        self._trim = max(meta.trim_lsn - segment.base_lsn, 0)
        is_unsafe = unsafe_close_of(meta, segment.index) is not None
        tail = segment.tail_lsn - segment.base_lsn
        self._close = CloseSegment(partition, segment.index, tail, version, is_unsafe)
        self._server = server
        self._transport = transport

    async def run(self, sources: Sequence[Member], targets: Sequence[Member]) -> int:
        """Gives each of ``targets`` a complete copy of the segment, except for trimmed records.

        Missing records are read from ``sources`` or from another target. Returns the offset of the
        first record that hasn't been trimmed.

        Raises:
            PerdureError: A target failed, or a record is missing from all responding replicas.
        """
        for target in targets:
            await self._prepare(target)
        states = {member: await self._state(member) for member in (*targets, *sources)}
        holders = [member for member, state in states.items() if state is not None]
        trims = [state.trim for state in states.values() if state is not None]
        tail = self._close.tail
        first = min(max([self._trim, *trims]), tail)
        for lower in range(first, tail, VERIFY_WINDOW_RECORDS):
            await self._copy_window(
                holders, targets, lower, min(lower + VERIFY_WINDOW_RECORDS, tail)
            )
        return first

    async def _prepare(self, target: Member) -> None:
        """Creates the segment's replica on ``target``, and closes it before records are copied.

        A replica that isn't closed would keep the CRC of every copied record in memory.
        """
        close = self._close
        await self._request(target, SealSegment(self._ref, self._ref.epoch))
        if target == self._server.member:
            self._server.close_segment(self._ref.key, close.tail, close.version, close.is_unsafe)
        else:
            self._transport.send(target.node, close)
        # CloseSegment has no response, so check that it took effect.
        state = await self._state(target)
        if state is None or state.closed_tail is None:
            raise PartitionUnavailable(f"node {name_of(target.node)} hasn't accepted the segment")

    async def _copy_window(
        self, holders: Sequence[Member], targets: Sequence[Member], lower: int, upper: int
    ) -> None:
        digests: list[list[Extent]] = []
        for member in holders:
            span = lower, upper, VERIFY_WINDOW_RECORDS
            extents = await read_digest(self._server, self._transport, member, self._ref.key, span)
            digests.append(extents or [])
        for first, end, indices in coverage(digests, lower, upper):
            having = [holders[index] for index in sorted(indices)]
            if not having:
                raise PartitionUnavailable(f"no running node has record {self._base_lsn + first}")
            if lacking := [target for target in targets if target not in having]:
                source = self._server.member if self._server.member in having else having[0]
                await self._copy(source, lacking, first, end)

    async def _copy(
        self, source: Member, targets: Sequence[Member], lower: int, upper: int
    ) -> None:
        ref = self._ref
        while lower < upper:
            records = await read_sealed(
                self._server, self._transport, source, ref.key, lower, upper
            )
            for target in targets:
                stored = await self._request(target, RepairSegment(ref, ref.epoch, lower, records))
                if stored is None or stored.refused is not None or stored.member != target:
                    raise PartitionUnavailable(
                        f"node {name_of(target.node)} hasn't stored the records"
                    )
            lower += len(records)

    async def _state(self, member: Member) -> SegmentState | None:
        response = await self._request(member, GetSegmentStates((self._ref,)))
        if response is None or response.member != member or not response.is_authoritative:
            return None
        return response.states[0]

    async def _request(self, member: Member, request: Request[R]) -> R | None:
        return await query_replica(self._server, self._transport, member, request)
