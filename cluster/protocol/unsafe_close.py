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
from perdure.cluster.protocol.segment_chain import SegmentMeta, UnsafeClose


class SurvivingReplica(msgspec.Struct, frozen=True):
    """A surviving replica that responds. ``committed_lsn`` and ``tail_lsn`` are exclusive."""

    member: Member
    committed_lsn: int
    tail_lsn: int


class UnsafeCloseAssessment(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a segment that lost disks. Any ``needed`` replicas allow a regular takeover.

    ``unreachable`` replicas may still return, ``lost`` ones don't. Everything below ``known_lsn``
    was committed. The segment ends at or above ``tail_lsn``. Records below ``begins_lsn`` may be
    missing, so they exist in tables only. ``refusal`` says why the segment must not be closed
    unsafely, or is None.
    """

    segment: SegmentMeta
    needed: int
    counted: tuple[SurvivingReplica, ...]
    unreachable: tuple[Member, ...]
    lost: tuple[Member, ...]
    tables: tuple[tuple[NodeId, int], ...]
    known_lsn: int
    tail_lsn: int
    begins_lsn: int
    refusal: str | None = None

    def close(self, by: str, at_ms: int) -> UnsafeClose:
        """Returns the permission that an operator writes into the register."""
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
    """True if the disk never counts again: marked lost, replaced, or its node removed."""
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
    """Examines an open segment.

    ``states`` has the state of each replica that responds and may vote, or None if it has nothing
    of the segment. ``tables`` has the applied LSNs of live nodes. ``holes`` are half-open LSN
    ranges of committed records that no surviving replica has, in the whole log. ``applied_epoch``
    is the latest epoch in any tables.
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
            f"{count} of its replicas respond, which is enough for a regular "
            "takeover, which loses nothing: `perdure cluster status` shows what it waits for"
        )
    elif report.unreachable:
        nodes = ", ".join(str(member.node) for member in report.unreachable)
        rejection = (
            f"replicas on nodes {nodes} don't respond and may return: start these nodes, or mark "
            "a disk that is permanently lost with `perdure nodes mark-lost`"
        )
    elif applied_lsn + 1 < report.begins_lsn:
        rejection = (
            f"records below {report.begins_lsn} may be on no surviving replica, and no node has "
            f"applied more than record {applied_lsn}: start a node that has applied more, or "
            "restore the cluster from its snapshots"
        )
    return replace(report, refusal=rejection)
