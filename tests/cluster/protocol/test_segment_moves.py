"""Tests which closed segments are copied to other disks, and how a move changes the chain."""

import pytest
from msgspec.structs import replace

from perdure.cluster.protocol.log_types import Member, NodeId, Writer
from perdure.cluster.protocol.membership import NodeMeta, StorageState
from perdure.cluster.protocol.segment_chain import PartitionMeta, SegmentMeta
from perdure.cluster.protocol.segment_moves import move_segment, segments_to_move

ONE, TWO, DRAINING, UNKNOWN = (Member(NodeId(n), b"\x01") for n in range(1, 5))
REPLACED = Member(TWO.node, b"\x02")
NODES = {
    ONE.node: NodeMeta("one", 1, 1, "01"),
    TWO.node: NodeMeta("two", 1, 1, "01"),
    DRAINING.node: NodeMeta("three", 1, 1, "01", storage=StorageState.READ_ONLY),
}
FIRST = SegmentMeta(0, 1, 11, 1, Writer(ONE.node, 1, 1), (ONE, TWO), 2)
SINGLE = SegmentMeta(1, 11, 21, 2, Writer(ONE.node, 2, 2), (ONE,), 1, is_under_replicated=True)
OPEN = SegmentMeta(2, 21, None, 3, Writer(TWO.node, 1, 3), (TWO, ONE), 2, zones=("b", "a"))
MOVED = SegmentMeta(1, 11, 21, 2, SINGLE.writer, (TWO, ONE), 2, zones=("b", "a"))


def _meta(*chain: SegmentMeta, trim_lsn: int = 1) -> PartitionMeta:
    return PartitionMeta(3, None, trim_lsn, chain)


@pytest.mark.parametrize("disk", [DRAINING, UNKNOWN, REPLACED])
def test_segments_move_off_unwritable_disks_and_never_onto_them(disk: Member) -> None:
    closed, opened = (replace(each, nodeset=(ONE, disk)) for each in (MOVED, OPEN))
    assert segments_to_move(NODES, _meta(FIRST, closed, OPEN), 2) == [closed]
    assert segments_to_move(NODES, _meta(FIRST, closed, opened), 2) == []


@pytest.mark.parametrize(("replication", "moving"), [(1, []), (2, [SINGLE]), (3, [SINGLE])])
def test_segment_with_too_few_copies_moves_if_it_would_gain_some(
    replication: int, moving: list[SegmentMeta]
) -> None:
    assert segments_to_move(NODES, _meta(FIRST, SINGLE, OPEN), replication) == moving


def test_nothing_moves_while_the_chain_is_empty_or_may_be_outdated() -> None:
    assert segments_to_move(NODES, _meta(), 2) == []
    assert segments_to_move(NODES, replace(_meta(SINGLE, OPEN), witnesses=(ONE,)), 2) == []


def test_complete_copy_changes_only_the_replicas_and_their_quorum_rule() -> None:
    assert move_segment(_meta(FIRST, SINGLE, OPEN), SINGLE, OPEN, 0) == _meta(FIRST, MOVED, OPEN)


@pytest.mark.parametrize(("before", "after"), [(1, 15), (18, 18)])
def test_records_below_a_partial_copy_are_marked_as_trimmed(before: int, after: int) -> None:
    meta = _meta(FIRST, SINGLE, OPEN, trim_lsn=before)
    assert move_segment(meta, SINGLE, OPEN, 4) == _meta(MOVED, OPEN, trim_lsn=after)


@pytest.mark.parametrize(
    "meta", [_meta(OPEN), _meta(MOVED, OPEN), _meta(SINGLE, replace(OPEN, epoch=4))]
)
def test_move_is_abandoned_if_either_segment_changed(meta: PartitionMeta) -> None:
    assert move_segment(meta, SINGLE, OPEN, 0) is None
