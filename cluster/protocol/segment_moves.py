"""Re-replication: decides which closed segments to copy to other disks, and records the result.

A closed segment moves if it has a replica on a lost or draining disk, or has fewer copies than the
cluster requires. It is copied to the disks that the leader has already chosen for the open segment.
Its records and bounds don't change (I-11).
"""

from msgspec.structs import replace

from perdure.cluster.protocol.log_types import Member
from perdure.cluster.protocol.membership import Nodes
from perdure.cluster.protocol.segment_chain import (
    PartitionMeta,
    SegmentMeta,
    open_segment,
    trim_prefix,
)


def is_writable(nodes: Nodes, member: Member) -> bool:
    """Returns whether new segments may be stored on the given member's disk."""
    known = nodes.get(member.node)
    return known is not None and known.may_store and known.member(member.node) == member


def segments_to_move(nodes: Nodes, meta: PartitionMeta, replication: int) -> list[SegmentMeta]:
    """Returns the closed segments that have too few copies or use a disk that isn't writable.

    They will be copied to the open segment's disks, so the result is empty unless all of those
    disks are writable.
    """

    def is_on_good_disks(segment: SegmentMeta) -> bool:
        return all(is_writable(nodes, member) for member in segment.nodeset)

    opened = open_segment(meta)
    if opened is None or meta.witnesses or not is_on_good_disks(opened):
        return []
    copies = min(replication, opened.replication)
    closed = meta.chain[:-1]
    return [each for each in closed if not is_on_good_disks(each) or each.replication < copies]


def move_segment(
    meta: PartitionMeta, copied: SegmentMeta, opened: SegmentMeta, first_offset: int
) -> PartitionMeta | None:
    """Returns ``meta`` updated to show that a closed segment has been copied to new replicas.

    ``copied`` is the closed segment. It is reassigned to the nodes of the open segment, ``opened``,
    which must already hold its records from ``first_offset`` onwards.

    Returns None if either segment changed during the copy. This also rules out moving to a drained
    node, because a node can't finish draining while a segment lists it.
    """
    if copied not in meta.chain or open_segment(meta) != opened:
        return None
    moved = replace(
        copied,
        nodeset=opened.nodeset,
        replication=opened.replication,
        zones=opened.zones,
        is_under_replicated=False,
    )
    meta = replace(meta, chain=tuple(moved if each == copied else each for each in meta.chain))
    if not first_offset:
        return meta
    # The new replicas don't know that the earlier records were trimmed rather than lost.
    first_lsn = copied.base_lsn + first_offset
    return trim_prefix(replace(meta, trim_lsn=max(meta.trim_lsn, first_lsn)), first_lsn)
