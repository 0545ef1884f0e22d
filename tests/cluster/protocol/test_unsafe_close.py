"""Tests the close of a segment without a quorum: its tail, its refusal, and returning disks."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.log_messages import TailState
from perdure.cluster.protocol.log_reader import Fetch, HistoryCutOff, ReaderCore, TrimGap
from perdure.cluster.protocol.log_replica import Checkpoint, ReplicaCore
from perdure.cluster.protocol.log_types import (
    Member,
    NodeId,
    Release,
    SealOk,
    SegmentState,
    Store,
    Writer,
)
from perdure.cluster.protocol.membership import NodeMeta
from perdure.cluster.protocol.segment_chain import PartitionMeta, SegmentMeta, UnsafeClose
from perdure.cluster.protocol.segment_recovery import (
    Copy,
    Recovered,
    RecoveryCore,
    RecoveryOverrides,
    Seal,
    Survivors,
    Wait,
)
from perdure.cluster.protocol.unsafe_close import (
    UnsafeCloseAssessment,
    examine,
    is_permanently_lost,
)
from perdure.core.invariant import InvariantViolation
from perdure.storage.wal_format import (
    Frame,
    Record,
    decode_frame_header,
    encode_frame_header,
    encode_record,
)

ONE, TWO, THREE = (Member(NodeId(n), b"%016d" % n) for n in (1, 2, 3))
WRITER = Writer(NodeId(1), 1, 7)
SEGMENT = SegmentMeta(4, 101, None, 9, WRITER, (ONE, TWO, THREE), 2)


def _state(kgt: int, local_tail: int) -> SegmentState:
    ref = SEGMENT.params(0).ref
    return SegmentState(ref, local_tail, local_tail, kgt, 0, None, None)


def _examine(
    states: dict[Member, SegmentState | None],
    lost: set[Member],
    tables: dict[NodeId, int] | None = None,
    holes: tuple[tuple[int, int], ...] = (),
) -> UnsafeCloseAssessment:
    return examine(SEGMENT, states, lost, tables or {}, holes)


# --- Permission -----------------------------------------------------------------------------------


def test_unsafe_close_keeps_records_of_surviving_replica() -> None:
    found = _examine({THREE: _state(5, 8)}, {ONE, TWO}, {NodeId(3): 104})
    assert found.refusal is None
    assert (found.known_lsn, found.tail_lsn, found.begins_lsn) == (106, 109, 0)
    assert found.lost == (ONE, TWO) and found.unreachable == ()
    close = found.close("root@here", 5_000)
    assert close == UnsafeClose(4, 9, 106, 0, (THREE,), "root@here", 5_000)


def test_unsafe_close_keeps_records_applied_to_tables() -> None:
    found = _examine({THREE: _state(5, 8)}, {ONE, TWO}, {NodeId(7): 120, NodeId(3): 104})
    assert (found.known_lsn, found.tail_lsn, found.begins_lsn) == (121, 121, 121)
    assert found.refusal is None
    alone = _examine({}, {ONE, TWO, THREE}, {NodeId(7): 120})
    assert (alone.counted, alone.known_lsn, alone.begins_lsn) == ((), 121, 121)
    assert alone.refusal is None


@pytest.mark.parametrize(
    ("states", "lost", "tables", "holes", "words"),
    [
        ({ONE: _state(1, 1), THREE: None}, {TWO}, {}, (), "regular takeover"),
        ({ONE: _state(1, 1), TWO: None, THREE: None}, set[Member](), {}, (), "regular takeover"),
        ({THREE: _state(5, 8)}, {ONE}, {NodeId(3): 104}, (), "nodes 2 aren't responding"),
        ({}, {ONE, TWO}, {NodeId(3): 104}, (), "nodes 3 aren't responding"),
        (
            {THREE: _state(5, 8)},
            {ONE, TWO},
            {NodeId(3): 60},
            ((50, 80),),
            "applied records after 60",
        ),
        ({}, {ONE, TWO, THREE}, {}, ((50, 80),), "applied records after 0"),
    ],
)
def test_unsafe_close_is_refused(
    states: dict[Member, SegmentState | None],
    lost: set[Member],
    tables: dict[NodeId, int],
    holes: tuple[tuple[int, int], ...],
    words: str,
) -> None:
    found = _examine(states, lost, tables, holes)
    assert found.refusal is not None and words in found.refusal


def test_log_begins_after_hole_that_tables_cover() -> None:
    found = _examine({THREE: _state(5, 8)}, {ONE, TWO}, {NodeId(3): 79}, ((50, 80), (20, 22)))
    assert (found.refusal, found.begins_lsn) == (None, 80)


def test_disks_that_are_lost_for_good() -> None:
    one, lost = "01" * 16, "02" * 16
    nodes = {
        NodeId(1): NodeMeta("one", 1, 1, one),
        NodeId(2): NodeMeta("two", 1, 1, lost, lost_uuids=(lost,)),
        NodeId(3): NodeMeta("three", 1, 1, one, is_removed=True),
    }

    def is_lost(node: int, uuid: str) -> bool:
        return is_permanently_lost(nodes, Member(NodeId(node), bytes.fromhex(uuid)))

    assert not is_lost(1, one)
    assert is_lost(1, lost)  # node 1 has another disk now
    assert is_lost(2, lost)
    assert is_lost(3, one)
    assert is_lost(4, one)


# --- The tail -------------------------------------------------------------------------------------


def _sealed(member: Member, kgt: int, held: set[int]) -> SealOk:
    return SealOk(
        member=member,
        partition=0,
        segment=4,
        tail_at_seal=max(held, default=kgt - 1) + 1,
        kgt=kgt,
        held=tuple((offset, offset) for offset in sorted(held)),
    )


def test_all_survivors_must_respond() -> None:
    core = RecoveryCore(SEGMENT.params(0), RecoveryOverrides(survivors=Survivors((THREE,), 0)))
    assert core.step() == Seal((THREE,))
    core.on_sealed(_sealed(ONE, 9, set()))  # this disk is lost
    core.on_unavailable(THREE)
    assert core.step() == Wait("seal_quorum", (THREE,))
    core.retry()
    core.on_sealed(_sealed(THREE, 2, {2, 3, 5}))
    assert core.step() == Recovered(4, True)


def test_tail_covers_applied_records_and_reports_holes() -> None:
    core = RecoveryCore(SEGMENT.params(0), RecoveryOverrides(survivors=Survivors((THREE,), 5)))
    core.on_sealed(_sealed(THREE, 2, {2, 3, 5, 6}))
    assert core.step() == Recovered(7, True, holes_below=5)
    nobody = RecoveryCore(SEGMENT.params(0), RecoveryOverrides(survivors=Survivors((), 1 << 30)))
    assert nobody.step() == Recovered(1 << 30, True, holes_below=1 << 30)


_HELD = st.sets(st.integers(0, 12), max_size=8)


@given(st.lists(st.tuples(st.integers(0, 6), _HELD), min_size=1, max_size=2), st.integers(0, 12))
def test_unsafe_tail_keeps_all_records_without_gap(
    replies: list[tuple[int, set[int]]], tail_min: int
) -> None:
    members = (ONE, TWO, THREE)[: len(replies)]
    segment = msgspec.structs.replace(SEGMENT, replication=3)
    core = RecoveryCore(
        segment.params(0), RecoveryOverrides(survivors=Survivors(members, tail_min))
    )
    for member, (kgt, held) in zip(members, replies, strict=True):
        core.on_sealed(_sealed(member, kgt, {offset for offset in held if offset >= kgt}))
    while isinstance(step := core.step(), Copy):
        for repair in step.repairs:
            assert repair.target in members
            core.on_repaired(repair)
    assert isinstance(step, Recovered) and step.is_under_replicated
    kgt = max(kgt for kgt, _ in replies)
    held = {o for low, have in replies for o in have if o >= low}
    assert step.tail >= max(kgt, tail_min) and step.tail not in held
    assert set(range(max(kgt, tail_min), step.tail)) <= held
    assert set(range(max(kgt, step.holes_below), step.tail)) <= held
    assert step.holes_below == 0 or step.holes_below - 1 not in held


# --- The chain ------------------------------------------------------------------------------------


def _closed(close: UnsafeClose, tail: int, holes_below: int = 0) -> PartitionMeta:
    """Returns a chain with segment 4 closed unsafely and segment 5 open."""
    meta = PartitionMeta(9, None, 90, (SEGMENT,))
    allowed = segment_chain.allow_unsafe_close(meta, close)
    assert allowed is not None and allowed.allowed == close
    claimed = segment_chain.claim(allowed, WRITER, "test")
    assert claimed.claim is not None
    extended = segment_chain.extend(claimed, claimed.claim, tail, (THREE,), 1, True)
    assert extended is not None and extended.allowed is None
    return segment_chain.record_unsafe_close(extended, close, holes_below)


CLOSE = UnsafeClose(4, 9, 104, 0, (THREE,), "root", 7)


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
    holes = msgspec.structs.replace(CLOSE, begins_lsn=104)
    assert _closed(holes, 9).trim_lsn == 104


def test_only_open_segment_is_closed_unsafely() -> None:
    meta = _closed(CLOSE, 5)
    assert segment_chain.allow_unsafe_close(meta, CLOSE) is None
    later = msgspec.structs.replace(CLOSE, segment=5, epoch=9)
    assert segment_chain.allow_unsafe_close(meta, later) is None
    assert segment_chain.allow_unsafe_close(segment_chain.empty(), CLOSE) is None


def test_tables_with_removed_records_are_detected() -> None:
    meta = _closed(CLOSE, 5)  # the segment ends before record 106
    assert segment_chain.close_that_cut_off(meta, 105, 9) is None
    assert segment_chain.close_that_cut_off(meta, 106, 9) == meta.unsafe[0]
    assert segment_chain.close_that_cut_off(meta, 200, 3) == meta.unsafe[0]
    assert segment_chain.close_that_cut_off(meta, 106, 10) is None  # a record of the next segment
    assert segment_chain.close_that_cut_off(segment_chain.empty(), 106, 9) is None


def test_reader_stops_after_removed_record() -> None:
    meta = _closed(CLOSE, 5)
    core = ReaderCore(0, 108, THREE, 9)
    core.on_chain(meta, 3)
    assert core.step() == HistoryCutOff(107, 9)
    core = ReaderCore(0, 107, THREE, 10)
    core.on_chain(meta, 3)
    core.on_tail((0, 5), TailState(9, False, None))
    assert isinstance(core.step(), Fetch)
    core = ReaderCore(0, 105, THREE, 9)
    core.on_chain(_closed(CLOSE, 9, holes_below=6), 3)
    assert core.step() == TrimGap(107)


# --- Returning disks ------------------------------------------------------------------------------


def _stored(count: int) -> ReplicaCore:
    """Returns a replica with ``count`` records that it knows to be committed."""
    core = ReplicaCore(ONE)
    records = tuple(
        encode_record(Record(101 + n, 9, 1, 0, 0, 0, 0, 0, b"%d" % n)) for n in range(count)
    )
    assert isinstance(core.store(Store(0, 4, 9, 7, 0, 0, records)), Frame)
    core.on_durable((0, 4), count)
    assert core.release(SEGMENT.params(0).ref, count)
    return core


def test_returning_replica_is_cut_at_unsafe_tail() -> None:
    core = _stored(8)
    with pytest.raises(InvariantViolation, match="I-8"):
        _stored(8).close((0, 4), 5, 3)
    frame = core.close((0, 4), 5, 3, is_unsafe=True)
    assert frame is not None
    assert core.readable_tail((0, 4)) == 5
    for known in (core, _restarted(core, frame), _restarted(core, core.checkpoint())):
        state = known.state((0, 4))
        assert state is not None and (state.kgt, state.closed_tail) == (5, 5)
        # The old writer may still be running and report later commits.
        assert not known.release(Release(SEGMENT.params(0).ref, 8).ref, 8)
        assert known.close((0, 4), 5, 4, is_unsafe=True) is None


def _restarted(core: ReplicaCore, frame: Frame) -> ReplicaCore:
    """Returns the replica after a restart from a log that ends with this frame."""
    found = ReplicaCore(ONE)
    image = _stored(8).checkpoint()
    for each in (image, frame):
        encoded, _ = encode_frame_header(
            each, flags=0, frame_seq=1, prev_crc=0, group=(1, 1), nonce=1
        )
        header = decode_frame_header(encoded)
        assert header is not None
        found.restore(header, b"".join(each.body))
    return found


def test_old_checkpoint_format_is_decoded() -> None:
    body = msgspec.msgpack.decode(_stored(2).checkpoint().body[0])
    body[0] = [summary[:-1] for summary in body[0]]
    read = msgspec.msgpack.decode(msgspec.msgpack.encode(body), type=Checkpoint)
    assert read.segments[0].is_unsafe is False
