"""Tests reading across segments and replicas, with holes, trims, lost records and old chains."""

from collections.abc import Sequence

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from perdure.cluster.protocol.log_messages import Records, TailState
from perdure.cluster.protocol.log_reader import (
    Fetch,
    HistoryCutOff,
    Missing,
    ReadChain,
    ReaderCore,
    TrimGap,
    WaitReplica,
    WaitTail,
)
from perdure.cluster.protocol.log_types import Member, NodeId, Writer
from perdure.cluster.protocol.segment_chain import PartitionMeta, SegmentMeta, UnsafeClose
from perdure.core.invariant import InvariantViolation
from perdure.storage.wal_format import Record, encode_record

MEMBERS = tuple(Member(NodeId(n), b"%d" % n) for n in range(1, 4))
WRITER = Writer(NodeId(2), 1, 7)


def _segment(index: int, base: int, tail: int | None, epoch: int | None = None) -> SegmentMeta:
    return SegmentMeta(index, base, tail, epoch or index + 1, WRITER, MEMBERS, 2)


def _meta(*segments: SegmentMeta, trim: int = 1) -> PartitionMeta:
    return PartitionMeta(9, None, trim, segments)


def _record(lsn: int, epoch: int = 1) -> bytes:
    return encode_record(Record(lsn, epoch, 1, 0, 0, 0, 0, 0, b"%d" % lsn))


def _chunk(first: int, lsns: Sequence[int], epoch: int = 1) -> Records:
    return Records(first, tuple(_record(lsn, epoch) for lsn in lsns))


def _core(meta: PartitionMeta, next_lsn: int = 1, home: Member | None = MEMBERS[0]) -> ReaderCore:
    core = ReaderCore(0, next_lsn, home)
    assert core.step() == ReadChain()
    core.on_chain(meta, 5)
    return core


@pytest.mark.parametrize("is_closed", [False, True])
def test_reader_asks_the_former_writer_last(is_closed: bool) -> None:
    """The present writer has all records, but a former one may hang."""
    segment = _segment(0, 1, 4 if is_closed else None)
    core = _core(_meta(segment, _segment(1, 4, None)) if is_closed else _meta(segment))
    core.on_tail((0, 0), TailState(3, is_closed, None))
    core.on_chain(_meta(segment, _segment(1, 4, None)) if is_closed else _meta(segment), 5)
    order = [MEMBERS[index] for index in ((0, 2, 1) if is_closed else (0, 1, 2))]
    for member in order:
        fetch = core.step()
        assert fetch == Fetch(segment, member, 0, 3)
        core.on_records(fetch, None)
    assert core.step() == WaitReplica(1, tuple(order))
    core.retry()
    assert core.step() == Fetch(segment, MEMBERS[0], 0, 3)


def test_new_chain_makes_replicas_available_again() -> None:
    closed = _segment(0, 1, 4)
    core = _core(_meta(closed, _segment(1, 4, None)))
    first = core.step()
    assert isinstance(first, Fetch)
    core.on_records(first, None)
    core.on_chain(_meta(closed, _segment(1, 4, None)), 5)
    assert core.step() == Fetch(closed, MEMBERS[2], 0, 3)
    core.on_chain(_meta(closed, _segment(1, 4, None)), 6)
    assert core.step() == first


def test_open_segment_is_read_up_to_committed_tail() -> None:
    opened = _segment(0, 1, None)
    core = _core(_meta(opened))
    assert core.step() == WaitTail(opened)
    core.on_tail((0, 0), TailState(2, False, None))
    core.on_tail((0, 0), TailState(1, False, None))
    step = core.step()
    assert step == Fetch(opened, MEMBERS[0], 0, 2)
    assert isinstance(step, Fetch)
    found = core.on_records(step, _chunk(0, [1, 2, 3]))
    assert [record.lsn for record in found] == [1, 2]
    assert core.step() == WaitTail(opened)


def test_closed_segment_is_read_up_to_chain_tail() -> None:
    closed, opened = _segment(0, 1, 3), _segment(1, 3, None)
    core = _core(_meta(closed, opened))
    core.on_tail((0, 0), TailState(9, True, None))
    core.on_chain(_meta(closed, opened), 5)
    step = core.step()
    assert step == Fetch(closed, MEMBERS[0], 0, 2)
    assert isinstance(step, Fetch)
    assert [r.lsn for r in core.on_records(step, _chunk(0, [1, 2, 3, 4]))] == [1, 2]
    assert core.step() == WaitTail(opened)


def test_hole_is_read_from_another_replica() -> None:
    closed = _segment(0, 1, 11)
    core = _core(_meta(closed, _segment(1, 11, None)))
    step = core.step()
    assert isinstance(step, Fetch)
    assert core.on_records(step, Records(4, ())) == []
    step = core.step()
    assert step == Fetch(closed, MEMBERS[2], 0, 4)
    assert isinstance(step, Fetch)
    core.on_records(step, _chunk(0, [1, 2, 3, 4]))
    assert core.step() == Fetch(closed, MEMBERS[0], 4, 10)


def test_missing_record_is_reported_not_skipped() -> None:
    closed = _segment(0, 1, 4)
    core = _core(_meta(closed, _segment(1, 4, None)))
    for _ in MEMBERS:
        step = core.step()
        assert isinstance(step, Fetch)
        core.on_records(step, Records(3, ()))
    assert core.step() == Missing(1)


def test_trimmed_records_are_reported_as_gap() -> None:
    core = _core(_meta(_segment(2, 20, None), trim=20), next_lsn=5)
    assert core.step() == TrimGap(20)
    opened = _segment(0, 1, None)
    core = _core(_meta(opened))
    core.on_tail((0, 0), TailState(9, False, None))
    step = core.step()
    assert isinstance(step, Fetch)
    core.on_records(step, Records(6, (), True))
    assert core.step() == TrimGap(7)


def test_log_may_begin_inside_a_segment() -> None:
    closed = _segment(0, 1, 20)
    meta = _meta(closed, _segment(1, 20, None), trim=12)
    assert _core(meta).step() == TrimGap(12)
    assert _core(meta, next_lsn=12).step() == Fetch(closed, MEMBERS[0], 11, 19)


def test_sealed_segment_without_successor_rereads_chain() -> None:
    opened = _segment(0, 1, None)
    core = _core(_meta(opened))
    core.on_tail((0, 0), TailState(0, True, None))
    assert core.step() == ReadChain()
    core.on_chain(_meta(opened), 5)
    assert core.step() == WaitTail(opened)
    core.on_chain(_meta(_segment(0, 1, 1), _segment(1, 1, None)), 6)
    assert core.step() == WaitTail(_segment(1, 1, None))
    core.on_chain(_meta(opened), 5)
    assert core.version == 6


def test_chain_is_reread_until_sealed_segment_has_successor() -> None:
    opened = _segment(0, 1, None)
    core = _core(_meta(opened))
    core.on_tail_unchanged(opened)
    assert core.step() == ReadChain()  # no replica knows the segment
    core.on_chain(_meta(opened), 5)
    core.on_tail((0, 0), TailState(0, False, None))
    core.on_tail_unchanged(opened)
    assert core.step() == WaitTail(opened)
    core.on_tail((0, 0), TailState(0, True, None))
    assert core.step() == ReadChain()
    core.on_chain(_meta(opened), 5)  # read before the next segment was written
    assert core.step() == WaitTail(opened)
    core.on_tail_unchanged(opened)  # the hint about the next segment got lost
    assert core.step() == ReadChain()


def test_records_with_wrong_lsn_or_epoch_are_rejected() -> None:
    core = _core(_meta(_segment(0, 1, 4), _segment(1, 4, None)))
    step = core.step()
    assert isinstance(step, Fetch)
    with pytest.raises(InvariantViolation, match="their own LSN"):
        core.on_records(step, _chunk(0, [2]))
    with pytest.raises(InvariantViolation, match="I-13"):
        core.on_records(step, _chunk(0, [1], epoch=3))


@pytest.mark.smoke
@given(
    st.lists(st.integers(0, 4), min_size=1, max_size=4),
    st.lists(st.sets(st.integers(1, 20)), min_size=3, max_size=3),
    st.integers(1, 3),
)
@settings(max_examples=300)
@pytest.mark.slow
def test_records_are_delivered_without_gaps_or_reported_missing(
    sizes: list[int], lacking: list[set[int]], chunk: int
) -> None:
    """Compares with a model: all records up to the first one that no replica has."""
    segments: list[SegmentMeta] = []
    base = 1
    for index, size in enumerate(sizes):
        segments.append(_segment(index, base, base + size))
        base += size
    core = _core(_meta(*segments, _segment(len(sizes), base, None)))
    delivered: list[int] = []
    for _ in range(500):
        step = core.step()
        if not isinstance(step, Fetch):
            break
        first = step.segment.base_lsn
        lacks = lacking[MEMBERS.index(step.source)]
        held = [lsn for lsn in range(first + step.lower, first + step.upper) if lsn not in lacks]
        if held and held[0] == first + step.lower:
            run = [lsn for n, lsn in enumerate(held) if lsn == held[0] + n][:chunk]
            response = _chunk(step.lower, run, step.segment.epoch)
        else:
            following = held[0] - first if held else step.upper
            response = Records(following, ())
        delivered.extend(record.lsn for record in core.on_records(step, response))
    lost = [lsn for lsn in range(1, base) if all(lsn in lacks for lacks in lacking)]
    end = lost[0] if lost else base
    assert delivered == list(range(1, end))
    assert isinstance(core.step(), Missing if lost else WaitTail)


def test_reader_avoids_the_zone_of_the_former_writer() -> None:
    closed = msgspec.structs.replace(_segment(0, 1, 4), zones=("a", "a", "b"))
    core = _core(_meta(closed, _segment(1, 4, None)), home=None)
    assert core.step() == Fetch(closed, MEMBERS[2], 0, 3)


def _respond(core: ReaderCore, chunk: Records | None) -> list[int]:
    """Responds to the reader's next fetch, and returns the LSNs that it delivers."""
    fetch = core.step()
    assert isinstance(fetch, Fetch)
    return [record.lsn for record in core.on_records(fetch, chunk)]


def test_records_are_neither_repeated_nor_skipped() -> None:
    core = _core(_meta(_segment(0, 11, 20)), next_lsn=12)
    assert _respond(core, _chunk(0, [11, 12, 13])) == [12, 13]
    assert _respond(core, _chunk(4, [15])) == []
    assert core.next_lsn == 14


def test_record_is_not_lost_while_an_unreachable_replica_may_have_it() -> None:
    core = _core(_meta(_segment(0, 1, 4)))
    for chunk in (None, Records(1, ()), Records(1, ())):
        _respond(core, chunk)
    assert core.step() == WaitReplica(1, MEMBERS[:1])
    core.retry()
    assert _respond(core, _chunk(0, [1])) == [1]


def test_hole_does_not_extend_a_fetch_beyond_the_committed_tail() -> None:
    closed = _segment(0, 1, 4)
    core = _core(_meta(closed))
    _respond(core, Records(9, ()))
    assert core.step() == Fetch(closed, MEMBERS[2], 0, 3)


def test_local_replica_is_retried_after_progress() -> None:
    closed = _segment(0, 1, 4)
    core = _core(_meta(closed))
    _respond(core, None)
    _respond(core, _chunk(2, [3]))
    assert core.step() == Fetch(closed, MEMBERS[2], 0, 3)
    _respond(core, _chunk(0, [1]))
    assert core.step() == Fetch(closed, MEMBERS[0], 1, 3)


def test_alternative_must_be_reachable_and_have_no_known_hole() -> None:
    closed = _segment(0, 1, 4)
    core, last = _core(_meta(closed)), Fetch(closed, MEMBERS[1], 0, 3)
    _respond(core, Records(1, ()))
    assert core.has_alternative(last)
    _respond(core, None)
    assert not core.has_alternative(last)
    _respond(core, _chunk(0, [1]))
    assert core.has_alternative(last)


def test_moved_segment_is_read_from_its_new_replicas() -> None:
    closed = _segment(0, 1, 4)
    core = _core(_meta(closed))
    _respond(core, _chunk(0, [1]))
    moved = msgspec.structs.replace(closed, nodeset=MEMBERS[2:])
    core.on_chain(_meta(moved), 6)
    assert core.step() == Fetch(moved, MEMBERS[2], 1, 3)


def test_lagging_replica_undoes_neither_commits_nor_a_seal() -> None:
    opened = _segment(0, 1, None)
    core = _core(_meta(opened))
    assert core.on_tail((0, 0), TailState(2, False, None))
    assert core.on_tail((0, 0), TailState(3, False, None))
    assert not core.on_tail((0, 0), TailState(3, False, None))
    assert core.step() == Fetch(opened, MEMBERS[0], 0, 3)
    assert core.on_tail((0, 0), TailState(1, True, None))
    core.on_chain(_meta(opened), 5)
    assert core.step() == Fetch(opened, MEMBERS[0], 0, 3)
    assert core.on_tail((0, 0), TailState(4, False, None))
    core.on_tail_unchanged(opened)
    assert core.step() == ReadChain()


def test_stale_chain_is_reread_despite_new_commits() -> None:
    core = _core(_meta(_segment(0, 1, None)))
    core.invalidate_chain()
    for kgt in (1, 2):
        core.on_tail((0, 0), TailState(kgt, False, None))
        assert core.step() == ReadChain()


def test_position_outside_the_chain_is_never_fetched() -> None:
    assert _core(_meta()).step() == ReadChain()
    assert _core(_meta(trim=20)).step() == TrimGap(20)
    assert _core(_meta(_segment(2, 20, None))).step() == TrimGap(20)


def test_trim_reported_by_a_replica_applies_until_the_chain_is_reread() -> None:
    meta = _meta(_segment(0, 1, 9))
    core = _core(meta, next_lsn=3)
    _respond(core, Records(2, (), True))  # The next record is the first untrimmed one.
    _respond(core, Records(3, (), True))
    assert core.step() == TrimGap(4)
    core.on_chain(meta, 5)
    assert _respond(core, _chunk(2, [3])) == [3]


def _closed_unsafely(trim: int = 1) -> PartitionMeta:
    """Returns a chain that has discarded the records of epoch 1 from LSN 3 onwards."""
    meta = _meta(_segment(0, 1, 3), _segment(1, 3, None), trim=trim)
    return msgspec.structs.replace(meta, unsafe=(UnsafeClose(0, 1, 3, 0, (), "root", 0),))


@pytest.mark.parametrize(
    ("last_lsn", "epoch", "is_cut_off"),
    [(2, 1, False), (3, 1, True), (3, 2, False), (3, None, False)],
)
def test_reader_cannot_start_after_a_discarded_record(
    last_lsn: int, epoch: int | None, is_cut_off: bool
) -> None:
    core = ReaderCore(0, last_lsn + 1, None, epoch)
    core.on_chain(_closed_unsafely(), 5)
    assert core.step() == (HistoryCutOff(3, 1) if is_cut_off else WaitTail(_segment(1, 3, None)))


@pytest.mark.parametrize("trim", [1, 9])
def test_reader_stops_if_a_delivered_record_is_discarded(trim: int) -> None:
    core = _core(_meta(_segment(0, 1, None)))
    core.on_tail((0, 0), TailState(3, False, None))
    _respond(core, _chunk(0, [1, 2, 3]))
    core.on_chain(_closed_unsafely(trim), 6)
    assert core.step() == HistoryCutOff(3, 1)
