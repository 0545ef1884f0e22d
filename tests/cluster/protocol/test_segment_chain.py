"""Tests claims, extensions and trims of the chain, and what never changes in it."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.log_types import Member, NodeId, Writer
from perdure.cluster.protocol.quorum_math import QuorumRule, rule_of
from perdure.cluster.protocol.segment_chain import (
    LeaderPolicy,
    PartitionMeta,
    Replicas,
    SegmentMeta,
    UnsafeClose,
)
from perdure.core.errors import MembershipRefused
from perdure.core.invariant import InvariantViolation

NODESET = (Member(NodeId(1), b"S"),)
SEGMENT = SegmentMeta(4, 101, None, 9, Writer(NodeId(1), 1, 7), NODESET, 1)


def _writer(incarnation: int) -> Writer:
    return Writer(NodeId(1), incarnation, incarnation)


def _take_over(meta: PartitionMeta, tail: int, incarnation: int = 1) -> PartitionMeta:
    claimed = segment_chain.claim(meta, _writer(incarnation), "test")
    assert claimed.claim is not None
    extended = segment_chain.extend(claimed, claimed.claim, tail, NODESET, 1)
    assert extended is not None
    return extended


def test_first_segment_starts_at_lsn_one() -> None:
    meta = _take_over(segment_chain.empty(), 0)
    (segment,) = meta.chain
    assert (segment.index, segment.base_lsn, segment.tail_lsn, segment.epoch) == (0, 1, None, 1)
    assert segment_chain.open_segment(meta) == segment
    assert segment_chain.open_segment(segment_chain.empty()) is None


def test_extend_closes_open_segment_at_its_tail() -> None:
    meta = _take_over(_take_over(segment_chain.empty(), 0), 10, incarnation=2)
    first, second = meta.chain
    assert (first.base_lsn, first.tail_lsn) == (1, 11)
    assert (second.index, second.base_lsn, second.tail_lsn, second.epoch) == (1, 11, None, 2)
    assert second.writer == _writer(2)


def test_overtaken_claim_cannot_extend() -> None:
    own_claim = segment_chain.claim(segment_chain.empty(), _writer(1), "first")
    other_claim = segment_chain.claim(own_claim, _writer(2), "second")
    assert own_claim.claim is not None
    assert segment_chain.extend(other_claim, own_claim.claim, 0, NODESET, 1) is None


def test_unused_claim_leaves_gap_in_epochs() -> None:
    meta = segment_chain.claim(_take_over(segment_chain.empty(), 0), _writer(2), "died")
    assert [segment.epoch for segment in _take_over(meta, 5).chain] == [1, 3]


def test_value_without_replica_sets_is_decoded() -> None:
    meta = _take_over(segment_chain.empty(), 0)
    fields = msgspec.msgpack.decode(msgspec.msgpack.encode(meta))
    read = msgspec.msgpack.decode(msgspec.msgpack.encode(fields[:4]), type=PartitionMeta)
    assert read == meta
    assert (read.replicas.current, read.replicas.following, read.policy.pinned) == ((), None, None)


def test_extend_requires_later_epoch() -> None:
    meta = _take_over(segment_chain.empty(), 0)
    assert meta.claim is not None
    with pytest.raises(InvariantViolation, match="epochs grow"):
        segment_chain.extend(meta, meta.claim, 0, NODESET, 1)


def test_trim_drops_segments_completely_below() -> None:
    meta = segment_chain.empty()
    for tail in (0, 10, 5, 0, 7):
        meta = _take_over(meta, tail)
    assert [segment.base_lsn for segment in meta.chain] == [1, 11, 16, 16, 23]
    for below, kept, trim in (
        (1, [0, 1, 2, 3, 4], 1),
        (10, [0, 1, 2, 3, 4], 1),
        (11, [1, 2, 3, 4], 11),
        (15, [1, 2, 3, 4], 11),
        (16, [3, 4], 16),
        (22, [3, 4], 16),
        (23, [4], 23),
        (1000, [4], 23),
    ):
        trimmed = segment_chain.trim_prefix(meta, below)
        assert [segment.index for segment in trimmed.chain] == kept, below
        assert trimmed.trim_lsn == trim, below


@pytest.mark.smoke
@given(st.lists(st.tuples(st.integers(0, 50), st.integers(0, 80)), max_size=12))
def test_chain_only_grows(steps: list[tuple[int, int]]) -> None:
    meta = segment_chain.empty()
    closed: dict[int, object] = {}
    for tail, trim in steps:
        before = meta
        meta = _take_over(segment_chain.trim_prefix(meta, trim), tail)
        assert meta.epoch > before.epoch
        assert meta.trim_lsn >= before.trim_lsn
        assert meta.chain[0].base_lsn >= meta.trim_lsn
        for one, following in zip(meta.chain, meta.chain[1:], strict=False):
            assert one.tail_lsn == following.base_lsn
            assert one.epoch < following.epoch
            assert one.index + 1 == following.index
            assert closed.setdefault(one.index, one) == one


def test_claim_must_match_in_both_writer_and_epoch() -> None:
    meta = segment_chain.claim(segment_chain.empty(), _writer(1), "test")
    assert meta.claim is not None
    for other in (replace(meta.claim, epoch=0), replace(meta.claim, writer=_writer(2))):
        assert segment_chain.extend(meta, other, 0, NODESET, 1) is None


def test_closed_segment_cannot_be_closed_again() -> None:
    meta = PartitionMeta(9, None, 1, (replace(SEGMENT, tail_lsn=105),))
    assert segment_chain.open_segment(meta) is None
    with pytest.raises(InvariantViolation, match="is open"):
        _take_over(meta, 9)


def test_empty_chain_continues_at_its_trim_point() -> None:
    assert _take_over(PartitionMeta(9, None, 50, ()), 0).chain[0].base_lsn == 50


def test_new_quorum_rule_applies_only_to_the_new_segment() -> None:
    meta = segment_chain.claim(PartitionMeta(9, None, 1, (SEGMENT,)), _writer(2), "test")
    assert meta.claim is not None
    rule = QuorumRule((*NODESET, Member(NodeId(2), b"T")), 2, ("a", "b"))
    extended = segment_chain.extend(meta, meta.claim, 5, rule.nodeset, 2, True, rule.zones)
    assert extended is not None
    closed, opened = extended.chain
    assert closed == replace(SEGMENT, tail_lsn=106, is_under_replicated=True)
    assert (opened.index, opened.is_under_replicated) == (5, False)
    assert opened.rule == rule_of(opened.params(0)) == rule


def test_trim_point_never_moves_back() -> None:
    meta = _take_over(PartitionMeta(9, None, 110, (SEGMENT,)), 5)
    assert segment_chain.trim_prefix(meta, 106).trim_lsn == 110


@pytest.mark.parametrize(("lsn", "index"), [(100, None), (101, 4), (105, 4), (106, 6), (999, 6)])
def test_segment_contains_its_base_but_not_its_tail(lsn: int, index: int | None) -> None:
    meta = _take_over(_take_over(PartitionMeta(9, None, 101, (SEGMENT,)), 5), 0)
    segment = segment_chain.segment_at(meta, lsn)
    assert (segment.index if segment else None) == index


def test_only_current_and_future_replicas_can_be_pinned() -> None:
    one, two, three = map(NodeId, (1, 2, 3))
    meta = replace(segment_chain.empty(), replicas=Replicas((one,), (two, one)))
    assert meta.replicas.all_nodes == (one, two)
    pinned = segment_chain.freeze(segment_chain.pin(meta, two), True)
    assert pinned.policy == LeaderPolicy(two, True)
    assert segment_chain.pin(pinned, None).policy == LeaderPolicy(None, True)
    with pytest.raises(MembershipRefused, match="Its replicas: 1"):
        segment_chain.pin(meta, three)
    with pytest.raises(MembershipRefused, match="none yet"):
        segment_chain.pin(segment_chain.empty(), one)


# --- Unsafe closes --------------------------------------------------------------------------------


def _closed(close: UnsafeClose, tail: int, holes_below: int = 0) -> PartitionMeta:
    """Returns a chain with segment 4 closed unsafely and segment 5 open."""
    meta = PartitionMeta(9, None, 90, (SEGMENT,))
    allowed = segment_chain.allow_unsafe_close(meta, close)
    assert allowed is not None and allowed.allowed == close
    claimed = segment_chain.claim(allowed, _writer(2), "test")
    assert claimed.claim is not None
    extended = segment_chain.extend(claimed, claimed.claim, tail, NODESET, 1, True)
    assert extended is not None and extended.allowed is None
    return segment_chain.record_unsafe_close(extended, close, holes_below)


CLOSE = UnsafeClose(4, 9, 104, 0, NODESET, "root", 7)


def test_unsafe_close_stays_in_register() -> None:
    meta = _closed(CLOSE, 5)
    (done,) = meta.unsafe
    assert (done.tail_lsn, done.begins_lsn, done.by) == (106, 0, "root")
    assert segment_chain.unsafe_close_of(meta, 4) == done
    assert segment_chain.unsafe_close_of(meta, 5) is None
    assert meta.trim_lsn == 90
    assert segment_chain.trim_prefix(meta, 1_000).unsafe == (done,)
    read = msgspec.msgpack.decode(msgspec.msgpack.encode(meta), type=PartitionMeta)
    assert read == meta


def test_log_with_hole_begins_after_it() -> None:
    assert _closed(CLOSE, 9, holes_below=6).trim_lsn == 107
    holes = replace(CLOSE, begins_lsn=104)
    assert _closed(holes, 9).trim_lsn == 104


def test_only_open_segment_is_closed_unsafely() -> None:
    meta = _closed(CLOSE, 5)
    assert segment_chain.allow_unsafe_close(meta, CLOSE) is None
    later = replace(CLOSE, segment=5, epoch=9)
    assert segment_chain.allow_unsafe_close(meta, later) is None
    assert segment_chain.allow_unsafe_close(segment_chain.empty(), CLOSE) is None


def test_tables_with_removed_records_are_detected() -> None:
    meta = _closed(CLOSE, 5)  # the segment ends before record 106
    assert segment_chain.close_that_cut_off(meta, 105, 9) is None
    assert segment_chain.close_that_cut_off(meta, 106, 9) == meta.unsafe[0]
    assert segment_chain.close_that_cut_off(meta, 200, 3) == meta.unsafe[0]
    assert segment_chain.close_that_cut_off(meta, 106, 10) is None  # a record of the next segment
    assert segment_chain.close_that_cut_off(segment_chain.empty(), 106, 9) is None


@pytest.mark.parametrize(
    ("lsn", "epoch", "begins_lsn", "is_cut_off"),
    [
        (102, 5, 0, False),  # from the closed segment itself
        (102, 6, 0, True),
        (102, 6, 103, True),
        (102, 6, 104, True),
        (103, 6, 0, True),
        (103, 6, 104, False),  # The log now starts right after this record.
        (104, 6, 104, True),
        (104, 10, 0, False),  # written after the close
    ],
)
def test_records_of_lost_later_segments_are_cut_off_even_below_the_tail(
    lsn: int, epoch: int, begins_lsn: int, is_cut_off: bool
) -> None:
    close = replace(CLOSE, kept_epoch=5, begins_lsn=begins_lsn)
    meta = replace(segment_chain.empty(), unsafe=(close,))
    assert segment_chain.close_that_cut_off(meta, lsn, epoch) == (close if is_cut_off else None)


def test_earlier_unsafe_closes_still_apply_after_another() -> None:
    second = replace(CLOSE, segment=5, epoch=10)
    meta = segment_chain.record_unsafe_close(_take_over(_closed(CLOSE, 5), 4), second, 0)
    assert segment_chain.close_that_cut_off(meta, 106, 9) == replace(CLOSE, tail_lsn=106)
    assert segment_chain.close_that_cut_off(meta, 110, 10) == replace(second, tail_lsn=110)
    assert segment_chain.last_unsafe_epoch(meta) == 10
    assert segment_chain.last_unsafe_epoch(segment_chain.empty()) == 0


def test_authorization_does_not_cover_another_segment() -> None:
    meta, other = PartitionMeta(9, None, 1, (SEGMENT,)), replace(CLOSE, segment=3)
    assert segment_chain.allow_unsafe_close(meta, other) is None
    with pytest.raises(InvariantViolation, match="permitted segment"):
        segment_chain.record_unsafe_close(_take_over(meta, 5), other, 0)
