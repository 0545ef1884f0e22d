"""A read-only consistency check that compares the replicas of a log by checksum.

It reports committed records that are under-replicated, missing from every replica, or different
between replicas. A difference violates invariant I-2. The check works through the log in windows
and reads small chunks, so that it doesn't block any node.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise

import msgspec
from msgspec.structs import replace

from perdure.cluster.log.log_server import LogServer
from perdure.cluster.log.log_server_rpc import query_replica
from perdure.cluster.protocol.log_messages import DigestSegment, Extent, GetSegmentStates
from perdure.cluster.protocol.log_types import Member, SegmentKey
from perdure.cluster.protocol.quorum_math import QuorumRule
from perdure.cluster.protocol.segment_chain import PartitionMeta, SegmentMeta
from perdure.cluster.transport.interface import Transport
from perdure.core.errors import LogDamaged, PerdureError
from perdure.core.limits import RECOVERY_REQUEST_MS, VERIFY_POLL_MS

# Replicas of a segment are compared in windows of this many records.
VERIFY_WINDOW_RECORDS = 65_536
# The number of records per checksum. Individual records are compared only where checksums differ.
DIGEST_EXTENT_RECORDS = 1_024
# Before a comparison, replicas get this long to learn of the last commits.
VERIFY_CATCH_UP_MS = 2_000
# Scheduled checks aren't urgent, so they use smaller windows and a 10% duty cycle.
VERIFY_THROTTLED_WINDOW_RECORDS = 4_096
VERIFY_THROTTLED_SHARE = 0.1


_TIMEOUT_S = RECOVERY_REQUEST_MS / 1000


class LsnRange(msgspec.Struct, frozen=True):
    """The half-open range of LSNs ``[lower, upper)``."""

    lower: int
    upper: int


class SegmentReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of comparing a segment's responding replicas over the LSNs ``[lower, upper)``."""

    segment: int
    lower: int
    upper: int
    answered: tuple[Member, ...]
    absent: tuple[Member, ...]
    # Records that no responding replica has.
    missing: tuple[LsnRange, ...]
    # Records that aren't on a write quorum.
    under_replicated: tuple[LsnRange, ...]
    # Records that differ between replicas.
    diverging: tuple[LsnRange, ...]

    @property
    def is_sound(self) -> bool:
        return not (self.missing or self.under_replicated or self.diverging)


def restrict_to_log(report: SegmentReport, meta: PartitionMeta) -> SegmentReport | None:
    """Returns a copy of ``report`` without the problems in records that have since been trimmed.

    Returns None if ``meta`` shows that the whole segment has been dropped from the log.
    """
    if all(segment.index != report.segment for segment in meta.chain):
        return None

    def clip(ranges: tuple[LsnRange, ...]) -> tuple[LsnRange, ...]:
        trim = meta.trim_lsn
        return tuple(LsnRange(max(r.lower, trim), r.upper) for r in ranges if r.upper > trim)

    return replace(
        report,
        missing=clip(report.missing),
        under_replicated=clip(report.under_replicated),
        diverging=clip(report.diverging),
    )


class _HeldRange(msgspec.Struct, frozen=True):
    """The range of committed records that a replica reports, as segment offsets ``[trim, kgt)``."""

    trim: int = 0
    kgt: int = 0


class Verifier:
    """Checks a log's replicas for missing, under-replicated and diverging records.

    Records are compared one window at a time. With ``is_throttled``, the verifier uses smaller
    windows and sleeps between them, to reduce the load on the cluster.
    """

    def __init__(
        self, server: LogServer, transport: Transport | None = None, *, is_throttled: bool = False
    ) -> None:
        self._server = server
        self._transport = transport
        self._window = VERIFY_THROTTLED_WINDOW_RECORDS if is_throttled else VERIFY_WINDOW_RECORDS
        self._share = VERIFY_THROTTLED_SHARE if is_throttled else 1.0

    async def verify(
        self,
        partition: int,
        meta: PartitionMeta,
        on_progress: Callable[[int], None] = lambda _percent: None,
    ) -> list[SegmentReport]:
        """Verifies each segment of a partition's log, and returns one report per segment.

        Raises:
            LogDamaged: This node's log can't be read.
        """
        reports: list[SegmentReport] = []

        def report_share(share: float) -> None:
            on_progress(int(100 * (len(reports) + share) / len(meta.chain)))

        for segment in meta.chain:
            report_share(0)
            reports.append(await self._verify(partition, segment, meta.trim_lsn, report_share))
        return reports

    async def _verify(
        self, partition: int, segment: SegmentMeta, trim_lsn: int, on_share: Callable[[float], None]
    ) -> SegmentReport:
        states, upper = await self._settled_states(segment, partition)
        trimmed = max(trim_lsn - segment.base_lsn, 0)
        lower = max([trimmed, *(state.trim for state in states.values())])
        findings = _Findings(segment.rule)
        responders = list(states)
        loop = asyncio.get_running_loop()
        for first in range(lower, upper, self._window):
            began = loop.time()
            end = min(first + self._window, upper)
            await self._compare((partition, segment.index), responders, first, end, findings)
            on_share((end - lower) / (upper - lower))
            await asyncio.sleep((loop.time() - began) * (1 / self._share - 1))
        # Records that were trimmed during the comparison are not missing.
        later = [await self._state(member, segment, partition) for member in responders]
        trims = [state.trim for state in later if state is not None]
        lower = min(max([lower, *trims]), max(lower, upper))
        base = segment.base_lsn
        return SegmentReport(
            segment=segment.index,
            lower=base + lower,
            upper=base + max(lower, upper),
            answered=tuple(responders),
            absent=tuple(m for m in segment.nodeset if m not in responders),
            missing=_lsns(findings.missing, lower, base),
            under_replicated=_lsns(findings.short, lower, base),
            diverging=_lsns(findings.diverging, lower, base),
        )

    async def _compare(
        self,
        key: SegmentKey,
        members: list[Member],
        lower: int,
        upper: int,
        findings: "_Findings",
    ) -> None:
        """Compares the replicas' records in ``[lower, upper)``, and adds problems to ``findings``.

        Replicas that stop responding are removed from ``members``.
        """
        digests: dict[Member, list[Extent]] = {}
        for member in list(members):
            extents = await self._digest(member, key, (lower, upper, DIGEST_EXTENT_RECORDS))
            if extents is None:
                members.remove(member)
            else:
                digests[member] = extents
        for block in differing_blocks(digests.values(), DIGEST_EXTENT_RECORDS):
            span = max(block, lower), min(block + DIGEST_EXTENT_RECORDS, upper), 1
            singles = [await self._digest(member, key, span) or [] for member in digests]
            findings.diverging.extend((at, at + 1) for at in differing_blocks(singles, 1))
        nodes = [member.node for member in digests]
        for first, end, holders in coverage(digests.values(), lower, upper):
            if not holders:
                findings.missing.append((first, end))
            if not findings.rule.is_write_quorum([nodes[index] for index in holders]):
                findings.short.append((first, end))

    async def _settled_states(
        self, segment: SegmentMeta, partition: int
    ) -> tuple[dict[Member, _HeldRange], int]:
        """Returns each responding replica's state, and the committed tail to verify up to.

        Replicas learn of commits slightly after the writer, so this waits briefly for them to catch
        up.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + VERIFY_CATCH_UP_MS / 1000
        states = await self._states(segment, partition)
        upper = max((state.kgt for state in states.values()), default=0)
        if segment.tail_lsn is not None:
            upper = segment.tail_lsn - segment.base_lsn
        while any(state.kgt < upper for state in states.values()) and loop.time() < deadline:
            await asyncio.sleep(VERIFY_POLL_MS / 1000)
            states = await self._states(segment, partition)
        return states, upper

    async def _states(self, segment: SegmentMeta, partition: int) -> dict[Member, _HeldRange]:
        states = [(m, await self._state(m, segment, partition)) for m in segment.nodeset]
        return {member: state for member, state in states if state is not None}

    async def _state(
        self, member: Member, segment: SegmentMeta, partition: int
    ) -> _HeldRange | None:
        """Asks a replica for the range of committed records that it has in ``segment``.

        Returns None if the replica doesn't respond or its disk was replaced.
        """
        request = GetSegmentStates((segment.params(partition).ref,))
        response = await query_replica(self._server, self._transport, member, request)
        if response is None or response.member != member:
            return None
        (state,) = response.states
        return _HeldRange(state.trim, state.kgt) if state is not None else _HeldRange()

    async def _digest(
        self, member: Member, key: SegmentKey, span: tuple[int, int, int]
    ) -> list[Extent] | None:
        return await read_digest(self._server, self._transport, member, key, span)


async def read_digest(
    server: LogServer,
    transport: Transport | None,
    member: Member,
    key: SegmentKey,
    span: tuple[int, int, int],
) -> list[Extent] | None:
    """Returns checksums of a replica's records, or None if the replica doesn't respond.

    ``span`` is ``(lower, upper, step)``. The checksums cover the offsets in ``[lower, upper)``,
    split at multiples of ``step``.

    Raises:
        LogDamaged: This node's log can't be read.
    """
    extents: list[Extent] = []
    if member == server.member:
        try:
            for extent in server.digest(key, *span):
                if extent is not None:
                    extents.append(extent)
                else:
                    await asyncio.sleep(0)
        except OSError as failure:  # A bad sector should be reported without stopping the node.
            raise LogDamaged(f"this node's log can't be read: {failure}") from failure
        return extents
    if transport is None:
        return None
    try:
        async with asyncio.timeout(12 * _TIMEOUT_S):
            async for extent in transport.stream(member.node, DigestSegment(*key, *span)):
                extents.append(extent)
    except (PerdureError, TimeoutError):
        return None
    return extents


class _Findings(msgspec.Struct):
    """The offset ranges of a segment's missing, under-replicated and diverging records."""

    rule: QuorumRule
    missing: list[tuple[int, int]] = []
    short: list[tuple[int, int]] = []
    diverging: list[tuple[int, int]] = []


def differing_blocks(digests: Iterable[Sequence[Extent]], step: int) -> list[int]:
    """Finds the blocks of ``step`` records on which replicas disagree.

    Returns the first offset of each such block. Replicas disagree if their checksums differ, or if
    they hold different parts of the block. A replica that has none of the block is ignored.
    """
    held: dict[int, set[tuple[Extent, ...]]] = {}
    for extents in digests:
        blocks: dict[int, list[Extent]] = {}
        for extent in extents:
            blocks.setdefault(extent.first_offset // step, []).append(extent)
        for block, parts in blocks.items():
            held.setdefault(block, set()).add(tuple(parts))
    return [block * step for block, digests in sorted(held.items()) if len(digests) > 1]


def coverage(
    digests: Iterable[Sequence[Extent]], lower: int, upper: int
) -> list[tuple[int, int, frozenset[int]]]:
    """Returns which replicas hold each part of the offset range ``[lower, upper)``.

    ``digests`` has one item per replica. Each result ``(first, end, holders)`` means that the
    records in ``[first, end)`` are on the replicas whose indices are in ``holders``.
    """
    toggles: dict[int, set[int]] = {lower: set(), upper: set()}
    for index, extents in enumerate(digests):
        for extent in extents:
            first = max(extent.first_offset, lower)
            end = min(extent.first_offset + extent.count, upper)
            if first < end:
                for boundary in (first, end):
                    toggles.setdefault(boundary, set()).symmetric_difference_update((index,))
    spans: list[tuple[int, int, frozenset[int]]] = []
    holders = frozenset[int]()
    for first, end in pairwise(sorted(toggles)):
        holders ^= toggles[first]
        spans.append((first, end, holders))
    return spans


def _lsns(spans: Iterable[tuple[int, int]], lower: int, base_lsn: int) -> tuple[LsnRange, ...]:
    """Converts offset ranges to merged LSN ranges, ignoring offsets below ``lower``."""
    merged: list[LsnRange] = []
    for first, end in sorted(spans):
        first = max(first, lower)
        if first >= end:
            continue
        if merged and merged[-1].upper >= base_lsn + first:
            upper = max(merged[-1].upper, base_lsn + end)
            merged[-1] = LsnRange(merged[-1].lower, upper)
        else:
            merged.append(LsnRange(base_lsn + first, base_lsn + end))
    return tuple(merged)
