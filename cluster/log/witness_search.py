"""Rediscovers log segments after the metadata has been restored from an outdated copy.

The missing segments are looked up on the surviving disks, which are called *witnesses*. See
``protocol/stale_chain.py``.
"""

import asyncio

from perdure.cluster.log.log_server import LogServer
from perdure.cluster.log.log_server_rpc import query_replica
from perdure.cluster.log.segment_recovery import first_of
from perdure.cluster.protocol.log_messages import (
    GetSegmentStates,
    ReadSegment,
    Records,
    SealSegment,
)
from perdure.cluster.protocol.log_types import Member, SegmentRef, SegmentState
from perdure.cluster.protocol.node_names import name_of
from perdure.cluster.protocol.stale_chain import WitnessedSegment, collect_sightings
from perdure.cluster.transport.interface import Transport
from perdure.core.errors import Unreachable
from perdure.core.limits import RECOVERY_REQUEST_MS
from perdure.storage.wal_format import decode_record


class WitnessSearch:
    """Searches the surviving disks for log segments that the restored metadata lacks.

    ``epoch`` is the epoch that this node has claimed. It is used to seal replicas before reading
    them.
    """

    def __init__(self, server: LogServer, transport: Transport | None, epoch: int) -> None:
        self._server = server
        self._transport = transport
        self._epoch = epoch

    async def list_segments(
        self, partition: int, witnesses: list[Member]
    ) -> tuple[list[WitnessedSegment], tuple[Member, ...]]:
        """Asks each witness which of the partition's segments it holds.

        Returns the segments that were found, and the witnesses that were unavailable.
        """
        request = GetSegmentStates(())
        requests = (
            query_replica(self._server, self._transport, each, request) for each in witnesses
        )
        states: dict[Member, tuple[SegmentState | None, ...]] = {}
        for member, response in zip(witnesses, await asyncio.gather(*requests), strict=True):
            if response is not None and response.member == member and response.is_authoritative:
                states[member] = response.states
        silent = tuple(member for member in witnesses if member not in states)
        return collect_sightings(partition, states), silent

    async def find_base_lsn(self, sighting: WitnessedSegment) -> int | None:
        """Returns a segment's first LSN, or None if no witness still has any of its records.

        Each replica is sealed before it is read.

        Raises:
            PerdureError: A witness doesn't respond, or can't read its log.
        """
        for member, state in sighting.states.items():
            # A replica serves records above its kgt only once it is sealed.
            seal = SealSegment(sighting.ref, self._epoch)
            sealed = await query_replica(self._server, self._transport, member, seal)
            if sealed is None or sealed.reply is None:
                raise Unreachable(
                    f"node {name_of(member.node)} didn't seal segment {sighting.ref.key}"
                )
            lower, upper = 0, max(state.local_tail, state.kgt)
            while lower < upper:
                chunk = await self._read(member, sighting.ref, lower, upper)
                if chunk is None:
                    break
                if chunk.records:
                    return decode_record(chunk.records[0], 0)[0].lsn - chunk.first_offset
                lower = max(chunk.first_offset, lower + 1)
        return None

    async def _read(
        self, member: Member, ref: SegmentRef, lower: int, upper: int
    ) -> Records | None:
        if member == self._server.member:
            return self._server.read(ref.key, lower, upper, for_repair=True)
        assert self._transport is not None  # the member has responded
        request = ReadSegment(*ref.key, lower, upper, for_repair=True)
        try:
            async with asyncio.timeout(RECOVERY_REQUEST_MS / 1000):
                return await first_of(self._transport.stream(member.node, request))
        except TimeoutError as late:
            raise Unreachable(f"node {name_of(member.node)} didn't respond") from late
