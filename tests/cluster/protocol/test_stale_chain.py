"""A chain from an outdated copy of the metadata is completed from the disks that are left."""

import pytest

from perdure.cluster.protocol import stale_chain
from perdure.cluster.protocol.log_types import Member, NodeId, SegmentRef, SegmentState, Writer
from perdure.cluster.protocol.segment_chain import PartitionMeta, SegmentMeta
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
