"""Tests the close of a segment without a quorum: when it is refused, and where it ends."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from perdure.cluster.protocol.log_types import (
    Member,
    NodeId,
    SealOk,
    SegmentState,
    Writer,
)
from perdure.cluster.protocol.membership import NodeMeta
from perdure.cluster.protocol.segment_chain import SegmentMeta, UnsafeClose
from perdure.cluster.protocol.segment_recovery import (
    Copy,
    Recovered,
    RecoveryCore,
    RecoveryOverrides,
    Survivors,
)
from perdure.cluster.protocol.unsafe_close import (
    UnsafeCloseAssessment,
    examine,
    is_permanently_lost,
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


_HELD = st.sets(st.integers(0, 12), max_size=8)


@pytest.mark.smoke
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


@pytest.mark.parametrize(
    ("state", "applied", "known_tail_and_start"),
    [
        (None, 50, (101, 101, 0)),
        (_state(8, 5), 50, (109, 109, 0)),  # The replica knows of commits that it lacks.
        (_state(5, 8), 108, (109, 109, 0)),
        (_state(5, 8), 109, (110, 110, 110)),
    ],
)
def test_log_starts_later_only_if_tables_are_ahead_of_all_replicas(
    state: SegmentState | None, applied: int, known_tail_and_start: tuple[int, int, int]
) -> None:
    report = _examine({THREE: state}, {ONE, TWO}, {THREE.node: applied})
    assert (report.known_lsn, report.tail_lsn, report.begins_lsn) == known_tail_and_start
    assert report.close("root", 0).begins_lsn == report.begins_lsn


def test_survivors_that_are_furthest_ahead_determine_the_tail() -> None:
    segment = msgspec.structs.replace(SEGMENT, replication=1)
    report = examine(segment, {TWO: _state(5, 4), THREE: _state(2, 8)}, {ONE}, {}, ())
    assert [(each.committed_lsn, each.tail_lsn) for each in report.counted] == [
        (106, 106),
        (103, 109),
    ]
    assert (report.known_lsn, report.tail_lsn, report.needed, report.refusal) == (106, 109, 3, None)


def test_disk_marked_lost_does_not_count_even_if_it_responds() -> None:
    report = _examine({ONE: _state(20, 20), THREE: _state(5, 8)}, {ONE})
    assert (report.tail_lsn, report.lost, report.unreachable) == (109, (ONE,), (TWO,))


@pytest.mark.parametrize(("applied_epoch", "tail_lsn", "begins_lsn"), [(9, 109, 0), (10, 107, 107)])
def test_only_tables_count_once_they_have_followed_a_later_segment(
    applied_epoch: int, tail_lsn: int, begins_lsn: int
) -> None:
    report = examine(
        SEGMENT, {THREE: _state(5, 8)}, {ONE, TWO}, {THREE.node: 106}, (), applied_epoch
    )
    assert (report.tail_lsn, report.begins_lsn, report.refusal) == (tail_lsn, begins_lsn, None)


def test_tables_must_cover_the_last_record_of_a_hole() -> None:
    report = _examine({THREE: _state(5, 8)}, {ONE, TWO}, {THREE.node: 78}, ((50, 80),))
    assert "applied records after 78" in str(report.refusal)


def test_survivor_that_every_commit_needs_allows_a_regular_takeover() -> None:
    segment = msgspec.structs.replace(SEGMENT, zones=("a", "a", "b"))
    assert "regular takeover" in str(examine(segment, {THREE: None}, {ONE, TWO}, {}, ()).refusal)
