"""Decides whether an open segment may be closed without a quorum, and where it ends.

If too many disks are lost, no rule can prove where the segment ends. An operator may then close it
unsafely. The log keeps every record that a surviving replica holds without a gap, that a replica
knows to be committed, or that a node's tables have applied. The close is refused while a quorum is
available, or while a disk that is not marked lost may still return.
"""

from collections.abc import Collection, Iterable, Mapping

import msgspec
from msgspec.structs import replace

from perdure.cluster.protocol.log_types import Member, NodeId, SegmentState
from perdure.cluster.protocol.membership import Nodes
from perdure.cluster.protocol.node_names import names_of
from perdure.cluster.protocol.segment_chain import SegmentMeta, UnsafeClose


class SurvivingReplica(msgspec.Struct, frozen=True):
    """The log positions reported by a replica whose disk survived. Both LSNs are exclusive."""

    member: Member
    committed_lsn: int
    tail_lsn: int


class UnsafeCloseAssessment(msgspec.Struct, frozen=True, kw_only=True):
    """An assessment of whether and where a segment with lost disks can be closed."""

    segment: SegmentMeta
    # Any set of this many replicas is enough for a regular takeover.
    needed: int
    counted: tuple[SurvivingReplica, ...]
    # Replicas that don't respond, but may still return.
    unreachable: tuple[Member, ...]
    # Replicas that will never return.
    lost: tuple[Member, ...]
    # The applied LSN of each live node.
    tables: tuple[tuple[NodeId, int], ...]
    # Everything below this LSN is known to be committed.
    known_lsn: int
    # The segment will end at or above this LSN.
    tail_lsn: int
    # Records below this LSN may be missing from the log, and survive only in tables.
    begins_lsn: int
    # The reason why the segment must not be closed unsafely, if any.
    refusal: str | None = None

    def close(self, by: str, at_ms: int) -> UnsafeClose:
        """Returns a record stating that the operator ``by`` has authorized this unsafe close.

        The caller stores it in the partition's metadata, for the next leader to carry out.
        """
        return UnsafeClose(
            self.segment.index,
            self.segment.epoch,
            self.known_lsn,
            self.begins_lsn,
            tuple(replica.member for replica in self.counted),
            by,
            at_ms,
        )


def is_permanently_lost(nodes: Nodes, member: Member) -> bool:
    """Returns whether the disk was marked lost or replaced, or its node was removed."""
    known = nodes.get(member.node)
    if known is None or known.is_removed:
        return True
    uuid = member.storage_uuid.hex()
    return known.storage_uuid != uuid or uuid in known.lost_uuids


def examine(
    segment: SegmentMeta,
    states: Mapping[Member, SegmentState | None],
    lost: Collection[Member],
    tables: Mapping[NodeId, int],
    holes: Iterable[tuple[int, int]],
    applied_epoch: int = 0,
) -> UnsafeCloseAssessment:
    """Determines whether a segment with lost disks may be force-closed, and where it would end.

    Args:
        states: The state of each authoritative replica that responded, or None if the replica
            doesn't have the segment.
        lost: The disks that are permanently lost.
        tables: The applied LSN of each live node.
        holes: Half-open LSN ranges of committed records, anywhere in the log, that no surviving
            replica has.
        applied_epoch: The highest epoch that any node's tables have applied.
    """
    base_lsn = segment.base_lsn
    counted = tuple(
        _replica(member, base_lsn, states[member])
        for member in segment.nodeset
        if member in states and member not in lost
    )
    responding = {replica.member for replica in counted}
    unavailable = [member for member in segment.nodeset if member not in responding]
    if applied_epoch > segment.epoch:
        # The tables have followed a later segment that only lost disks had. Its records have the
        # same LSNs as the uncommitted end of this one, so only the tables count.
        counted = ()
    committed = max((replica.committed_lsn for replica in counted), default=base_lsn)
    held = max((replica.tail_lsn for replica in counted), default=base_lsn)
    applied = max(tables.values(), default=0)
    # Only committed records are applied (I-10), so tables are evidence of commits too.
    known_lsn = max(committed, applied + 1, base_lsn)
    # Each replica has every record between its kgt and its tail, so there are no other holes.
    ends = [end for _, end in holes]
    if known_lsn > max(committed, held):
        ends.append(known_lsn)
    examination = UnsafeCloseAssessment(
        segment=segment,
        needed=len(segment.nodeset) - segment.replication + 1,
        counted=counted,
        unreachable=tuple(member for member in unavailable if member not in lost),
        lost=tuple(member for member in unavailable if member in lost),
        tables=tuple(sorted(tables.items())),
        known_lsn=known_lsn,
        tail_lsn=max(known_lsn, held),
        begins_lsn=max(ends, default=0),
    )
    return _with_rejection(examination, applied)


def _replica(member: Member, base_lsn: int, state: SegmentState | None) -> SurvivingReplica:
    if state is None:
        return SurvivingReplica(member, base_lsn, base_lsn)
    return SurvivingReplica(
        member, base_lsn + state.kgt, base_lsn + max(state.local_tail, state.kgt)
    )


def _with_rejection(report: UnsafeCloseAssessment, applied_lsn: int) -> UnsafeCloseAssessment:
    rejection: str | None = None
    count = len(report.counted)
    if report.segment.rule.is_seal_quorum([replica.member.node for replica in report.counted]):
        rejection = (
            f"{count} of its replicas are responding, which is enough for a regular takeover "
            "without data loss. Run `perdure cluster status` to see what the takeover is waiting "
            "for"
        )
    elif report.unreachable:
        nodes = names_of(member.node for member in report.unreachable)
        rejection = (
            f"replicas on nodes {nodes} aren't responding, but may return: start these nodes, or "
            "mark a disk that is permanently lost with `perdure nodes mark-lost`"
        )
    elif applied_lsn + 1 < report.begins_lsn:
        rejection = (
            f"records before {report.begins_lsn} may be missing from all surviving replicas, and "
            f"no node has applied records after {applied_lsn}: start a node that is further ahead, "
            "or restore the cluster from its snapshots"
        )
    return replace(report, refusal=rejection)
