"""A chain from an outdated copy of the metadata is completed from the disks that are left."""

import pytest
from msgspec.structs import replace

from perdure.cluster.protocol import stale_chain
from perdure.cluster.protocol.log_types import Member, NodeId, SegmentRef, SegmentState, Writer
from perdure.cluster.protocol.quorum_math import QuorumRule
from perdure.cluster.protocol.segment_chain import PartitionMeta, SegmentMeta, UnsafeClose
from perdure.cluster.protocol.stale_chain import WitnessedSegment
from perdure.core.errors import MetadataRegressed

ONE, TWO = Member(NodeId(1), b"1"), Member(NodeId(2), b"2")


def _ref(index: int, incarnation: int = 9) -> SegmentRef:
    return SegmentRef(0, index, index + 1, incarnation)


def _copy(*bases: int) -> PartitionMeta:
    """Returns a restored register whose segments begin at these LSNs."""
    chain = tuple(
        SegmentMeta(index, base, tail, index + 1, Writer(NodeId(3), 1, 9), (ONE, TWO), 2)
        for index, (base, tail) in enumerate(zip(bases, (*bases[1:], None), strict=True))
    )
    return stale_chain.mark_stale(PartitionMeta(len(bases), None, 1, chain), (ONE, TWO))


def _seen(ref: SegmentRef, records: int = 5, closed: int | None = None) -> WitnessedSegment:
    return WitnessedSegment(ref, {TWO: SegmentState(ref, records, records, 0, 0, None, closed)})


def _spans(meta: PartitionMeta) -> list[tuple[int, int, int | None]]:
    return [(each.index, each.base_lsn, each.tail_lsn) for each in meta.chain]


def test_current_copy_is_unchanged() -> None:
    meta, seen = _copy(1, 6), [_seen(_ref(0), closed=5), _seen(_ref(1))]
    assert stale_chain.complete(meta, seen, {}) == meta
    assert stale_chain.known_tail(meta.chain[-1], seen) is None


def test_missed_segments_are_appended_once() -> None:
    seen = [_seen(_ref(0)), _seen(_ref(2)), _seen(_ref(3))]
    completed = stale_chain.complete(_copy(1), seen, {_ref(2): 5, _ref(3): 10})
    assert _spans(completed) == [(0, 1, 5), (2, 5, 10), (3, 10, None)]
    assert completed.chain[-1].params(0).ref == _ref(3) and completed.chain[-1].nodeset == (TWO,)
    assert stale_chain.complete(completed, seen, {}) == completed


def test_log_begins_later_if_the_copied_segments_were_trimmed() -> None:
    completed = stale_chain.complete(_copy(1, 6), [_seen(_ref(7))], {_ref(7): 90})
    assert (_spans(completed), completed.trim_lsn) == ([(7, 90, None)], 90)


def test_segment_of_an_uncommitted_write_is_replaced() -> None:
    real = _ref(1, incarnation=8)
    completed = stale_chain.complete(_copy(1, 6), [_seen(_ref(0)), _seen(real)], {real: 5})
    assert _spans(completed) == [(0, 1, 5), (1, 5, None)]
    assert completed.chain[-1].params(0).ref == real


def test_segment_without_readable_records_begins_at_the_end_of_the_previous_one() -> None:
    completed = stale_chain.complete(_copy(1), [_seen(_ref(0), closed=4), _seen(_ref(1))], {})
    assert _spans(completed) == [(0, 1, 5), (1, 5, None)]
    with pytest.raises(MetadataRegressed, match="lacks segment 1"):
        stale_chain.complete(_copy(1), [_seen(_ref(0)), _seen(_ref(1))], {})


def test_empty_segment_keeps_its_index_and_the_end_of_the_previous_one() -> None:
    meta, seen = _copy(1), [_seen(_ref(0), closed=4), _seen(_ref(1), records=0)]
    assert stale_chain.complete(meta, seen, {}) == meta
    assert stale_chain.known_tail(meta.chain[-1], seen) == 4
    finished = stale_chain.finish(_copy(1, 5), seen)
    assert (_spans(finished), finished.witnesses) == ([(0, 1, 5), (2, 5, None)], ())


@pytest.mark.parametrize("bases", [(1,), (1, 6)])
def test_lost_witness_prevents_a_regular_recovery(bases: tuple[int, ...]) -> None:
    completed = stale_chain.complete(_copy(*bases), [_seen(_ref(0), closed=5)], {}, [ONE])
    assert _spans(completed) == _spans(_copy(*bases))
    assert not completed.chain[-1].rule.is_seal_quorum([TWO.node])


def test_lost_witness_may_have_had_the_first_segment() -> None:
    empty = stale_chain.mark_stale(PartitionMeta(0, None, 1, ()), (ONE, TWO))
    completed = stale_chain.complete(empty, [], {}, [ONE])
    assert (_spans(completed), completed.chain[-1].nodeset) == ([(0, 1, None)], (ONE,))


@pytest.mark.parametrize(("closed", "lost"), [(5, [ONE]), (None, [ONE]), (5, [])])
def test_log_begins_after_a_segment_that_no_witness_has(
    closed: int | None, lost: list[Member]
) -> None:
    seen = [_seen(_ref(0), closed=closed), _seen(_ref(2))]
    completed = stale_chain.complete(_copy(1), seen, {_ref(2): 20}, lost)
    assert (_spans(completed), completed.trim_lsn) == ([(2, 20, None)], 20)
    assert stale_chain.complete(completed, seen, {}, lost) == completed


def test_segment_whose_records_only_a_lost_witness_had_is_left_out() -> None:
    completed = stale_chain.complete(_copy(1), [_seen(_ref(0)), _seen(_ref(1))], {}, [ONE])
    assert (_spans(completed), completed.chain[-1].nodeset) == ([(0, 1, None)], (TWO, ONE))


def _state(ref: SegmentRef, records: int = 5, closed: int | None = None) -> SegmentState:
    return _seen(ref, records, closed).states[TWO]


def test_restored_register_outranks_leaders_in_the_lost_metadata() -> None:
    assert (_copy(1, 6).epoch, _copy(1, 6).witnesses) == (50_002, (ONE, TWO))


def test_sightings_of_one_partition_are_grouped_oldest_first() -> None:
    old, new, foreign = map(_state, (_ref(0), _ref(1), replace(_ref(2), partition=1)))
    assert stale_chain.collect_sightings(0, {ONE: [new, None, foreign], TWO: [old, new]}) == [
        WitnessedSegment(old.ref, {TWO: old}),
        WitnessedSegment(new.ref, {ONE: new, TWO: new}),
    ]


@pytest.mark.parametrize(("records", "kgt"), [(1, 0), (0, 1)])
def test_one_witness_of_a_record_or_commit_restores_a_segment(records: int, kgt: int) -> None:
    ref = _ref(0)
    states = {ONE: _state(ref, 0), TWO: replace(_state(ref, records), kgt=kgt, durable_tail=0)}
    meta = PartitionMeta(0, None, 1, ())
    (opened,) = stale_chain.complete(meta, [WitnessedSegment(ref, states)], {ref: 1}).chain
    assert opened.rule == QuorumRule((ONE, TWO), 1)  # Recovery must seal both witnesses.
    assert opened.writer.generation == 0  # No process can mistake the segment for its own.


@pytest.mark.parametrize("tail", [0, 4])
def test_one_witness_of_a_close_determines_the_tail(tail: int) -> None:
    seen = WitnessedSegment(_ref(0), {ONE: _state(_ref(0)), TWO: _state(_ref(0), closed=tail)})
    assert stale_chain.known_tail(_copy(1).chain[0], [seen]) == tail
    completed = stale_chain.complete(_copy(1), [seen, _seen(_ref(1))], {})
    assert _spans(completed) == [(0, 1, 1 + tail), (1, 1 + tail, None)]


@pytest.mark.parametrize(
    ("ref", "tail"),
    [(_ref(1, incarnation=8), 0), (replace(_ref(1), epoch=7), 0), (_ref(0), None), (_ref(2), None)],
)
def test_unseen_segment_is_empty_only_if_another_took_its_index(
    ref: SegmentRef, tail: int | None
) -> None:
    assert stale_chain.known_tail(_copy(1, 6).chain[1], [_seen(ref, closed=3)]) == tail


def test_trimmed_segment_is_not_restored() -> None:
    meta = replace(_copy(1, 6), chain=_copy(1, 6).chain[1:], trim_lsn=6)
    assert stale_chain.missing_segments(meta, [_seen(_ref(0))]) == []


def test_replaced_segment_is_dropped_even_if_a_witness_has_sealed_it() -> None:
    real = _ref(1, incarnation=8)
    seen = [_seen(_ref(0)), _seen(_ref(1), records=0), _seen(real)]
    assert _spans(stale_chain.complete(_copy(1, 6), seen, {real: 5})) == [(0, 1, 5), (1, 5, None)]


def test_first_lsn_is_not_guessed_across_an_unseen_segment() -> None:
    with pytest.raises(MetadataRegressed, match="lacks segment 2"):
        stale_chain.complete(_copy(1), [_seen(_ref(0), closed=4), _seen(_ref(2))], {})


@pytest.mark.parametrize(("closed", "index"), [(None, 1), (4, 2)])
def test_lost_witness_causes_no_trim_between_adjacent_segments(
    closed: int | None, index: int
) -> None:
    seen = [_seen(_ref(0), closed=closed), _seen(_ref(index))]
    completed = stale_chain.complete(_copy(1), seen, {_ref(index): 5}, [ONE])
    assert (_spans(completed), completed.trim_lsn) == ([(0, 1, 5), (index, 5, None)], 1)


def test_segments_after_an_unreadable_one_are_still_restored() -> None:
    seen = [_seen(_ref(1)), _seen(_ref(2))]
    assert _spans(stale_chain.complete(_copy(1), seen, {_ref(2): 9}, [ONE])) == [(2, 9, None)]


def test_zones_cannot_make_a_seal_quorum_without_a_lost_witness() -> None:
    meta = replace(_copy(1), chain=(replace(_copy(1).chain[0], zones=("a", "b")),))
    (opened,) = stale_chain.complete(meta, [_seen(_ref(0))], {}, [ONE]).chain
    assert not opened.rule.is_seal_quorum([TWO.node])


def test_authorization_to_close_unsafely_does_not_pass_to_a_restored_segment() -> None:
    meta = replace(_copy(1), allowed=UnsafeClose(0, 1, 1, 0, (), "root", 0))
    assert stale_chain.complete(meta, [_seen(_ref(1))], {_ref(1): 5}).allowed is None


@pytest.mark.parametrize(("lost", "index"), [([], 2), ([ONE], 50_002)])
def test_new_segment_avoids_the_indices_that_a_lost_disk_may_have(
    lost: list[Member], index: int
) -> None:
    assert stale_chain.finish(_copy(1, 5, 9), [_seen(_ref(0))], lost).chain[-1].index == index


def test_open_segment_is_recovered_only_from_the_witnesses_that_have_it() -> None:
    assert stale_chain.complete(_copy(1), [_seen(_ref(0))], {}, [ONE]).chain[-1].nodeset == (
        TWO,
        ONE,
    )
    seen = [_seen(_ref(0), closed=5)]
    assert stale_chain.complete(_copy(1, 6), seen, {}, [ONE]).chain[-1].nodeset == (ONE,)
