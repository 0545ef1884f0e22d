"""Tests the tail and the repairs of a recovered segment: no commit is ever lost."""

import random
from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from perdure.cluster.protocol.log_types import Member, NodeId, SealOk, SegmentParams, Writer
from perdure.cluster.protocol.segment_recovery import (
    Copy,
    Recovered,
    RecoveryCore,
    RecoveryOverrides,
    Repair,
    Seal,
    Step,
    Survivors,
    Wait,
)
from perdure.core.invariant import InvariantViolation

MEMBERS = tuple(Member(NodeId(n), b"%d" % n) for n in range(1, 6))


def _params(nodes: int, replication: int) -> SegmentParams:
    return SegmentParams(
        partition=0,
        index=0,
        base_lsn=1,
        epoch=1,
        writer=Writer(NodeId(1), 1, 1),
        nodeset=MEMBERS[:nodes],
        replication=replication,
    )


def _sealed(member: Member, kgt: int, held: dict[int, int]) -> SealOk:
    return SealOk(
        member=member,
        partition=0,
        segment=0,
        tail_at_seal=max(held, default=kgt - 1) + 1,
        kgt=kgt,
        held=tuple(sorted(held.items())),
    )


def _recovery(
    nodes: int, replication: int, *replies: SealOk, degraded: bool = False
) -> RecoveryCore:
    core = RecoveryCore(_params(nodes, replication), RecoveryOverrides(degraded))
    for reply in replies:
        core.on_sealed(reply)
    return core


def _copy_all(core: RecoveryCore) -> Step:
    """Makes all requested copies. Returns the next step of another kind."""
    while isinstance(step := core.step(), Copy):
        for repair in step.repairs:
            core.on_repaired(repair)
    return step


def test_single_replica_recovers_alone() -> None:
    assert _recovery(1, 1, _sealed(MEMBERS[0], 3, {3: 0, 4: 0})).step() == Recovered(5)


def test_recovery_waits_for_seal_quorum_of_members() -> None:
    core = RecoveryCore(_params(3, 2), RecoveryOverrides())
    assert core.step() == Seal(MEMBERS[:3])
    core.on_sealed(_sealed(MEMBERS[0], 0, {}))
    core.on_sealed(_sealed(MEMBERS[0], 0, {}))
    core.on_sealed(_sealed(MEMBERS[4], 0, {}))
    core.on_sealed(_sealed(Member(NodeId(2), b"another disk"), 0, {}))
    assert core.step() == Seal(MEMBERS[1:3])
    assert core.awaited_members == MEMBERS[1:3]
    core.on_sealed(_sealed(MEMBERS[1], 0, {}))
    assert core.step() == Recovered(0)
    core.on_sealed(_sealed(MEMBERS[2], 9, {}))
    assert core.step() == Recovered(0)


def test_wait_names_missing_members() -> None:
    core = _recovery(3, 2, _sealed(MEMBERS[0], 0, {}))
    core.on_unavailable(MEMBERS[1])
    assert core.step() == Seal((MEMBERS[2],))
    core.on_unavailable(MEMBERS[2])
    assert core.step() == Wait("seal_quorum", MEMBERS[1:3])
    core.retry()
    assert core.step() == Seal(MEMBERS[1:3])


def test_records_are_copied_to_r_replicas() -> None:
    core = _recovery(
        3, 2, _sealed(MEMBERS[0], 2, {2: 7, 3: 8, 4: 9}), _sealed(MEMBERS[1], 2, {2: 7})
    )
    step = core.step()
    assert step == Copy((Repair(3, 2, MEMBERS[0], MEMBERS[1]),))
    assert isinstance(step, Copy)
    core.on_repaired(step.repairs[0])
    assert core.step() == Recovered(5)


def test_tail_ends_at_first_hole() -> None:
    core = _recovery(3, 3, _sealed(MEMBERS[0], 0, {0: 1, 2: 3}))
    assert core.step() == Copy(
        (Repair(0, 1, MEMBERS[0], MEMBERS[1]), Repair(0, 1, MEMBERS[0], MEMBERS[2]))
    )
    assert _copy_all(core) == Recovered(1)


def test_unavailable_target_is_replaced_and_source_awaited() -> None:
    replies = (_sealed(MEMBERS[0], 0, {0: 1}), _sealed(MEMBERS[1], 0, {}))
    core = _recovery(3, 2, *replies)
    core.on_unavailable(MEMBERS[1])
    assert core.step() == Copy((Repair(0, 1, MEMBERS[0], MEMBERS[2]),))
    core.on_unavailable(MEMBERS[2])
    assert core.step() == Wait("repair_copies", MEMBERS[1:3])
    core.on_unavailable(MEMBERS[0])
    assert core.step() == Wait("repair_source", MEMBERS[:1])
    core.retry()
    assert _copy_all(core) == Recovered(1)


def test_fewer_copies_need_permission() -> None:
    for degraded in (False, True):
        core = _recovery(3, 3, _sealed(MEMBERS[0], 0, {0: 1}), degraded=degraded)
        core.on_unavailable(MEMBERS[2])
        expected = Recovered(1, True) if degraded else Wait("repair_copies", MEMBERS[2:3])
        assert _copy_all(core) == expected
    core = _recovery(3, 3, _sealed(MEMBERS[0], 0, {0: 1}), degraded=True)
    for member in MEMBERS:
        core.on_unavailable(member)
    assert core.step() == Wait("repair_source", MEMBERS[:1])


def test_offset_with_two_contents_is_rejected() -> None:
    core = _recovery(3, 2, _sealed(MEMBERS[0], 0, {0: 1}))
    with pytest.raises(InvariantViolation, match="I-2"):
        core.on_sealed(_sealed(MEMBERS[1], 0, {0: 2}))


def test_copied_record_must_match_its_crc() -> None:
    core = _recovery(3, 2, _sealed(MEMBERS[0], 0, {0: 1, 1: 2}), _sealed(MEMBERS[1], 0, {}))
    core.check(0, [1, 2])
    with pytest.raises(InvariantViolation, match="I-2"):
        core.check(1, [3])


@dataclass
class _Node:
    held: set[int] = field(default_factory=set[int])
    tail: int = 0
    kgt: int = 0


@pytest.mark.smoke
@given(
    st.sampled_from([(1, 1), (2, 2), (3, 2), (3, 3), (4, 3), (5, 3)]),
    st.integers(0, 12),
    st.randoms(use_true_random=False),
)
@settings(max_examples=300)
@pytest.mark.slow
def test_recovered_tail_covers_all_commits(
    nodes_and_replication: tuple[int, int], records: int, dice: random.Random
) -> None:
    """For any writes before the seal and any seal quorum, the tail covers the commits (I-8), and
    each offset above kgt ends with R copies (I-9)."""
    count, replication = nodes_and_replication
    nodes = [_Node() for _ in range(count)]
    committed = 0
    for _ in range(records * count):
        node = dice.choice(nodes)
        if dice.random() < 0.2 and node.tail < committed:  # lagging: skips commits
            node.tail = node.kgt = dice.randint(node.tail, committed)
        elif node.tail < records:
            node.kgt = max(node.kgt, dice.randint(0, committed))
            node.held.add(node.tail)
            node.tail += 1
        committed = max(
            committed, sorted((each.tail for each in nodes), reverse=True)[replication - 1]
        )
    params = _params(count, replication)
    core = RecoveryCore(params, RecoveryOverrides())
    answering = dice.sample(range(count), count - params.replication + 1)
    for number in answering:
        held = {offset: offset for offset in nodes[number].held if offset >= nodes[number].kgt}
        core.on_sealed(_sealed(MEMBERS[number], nodes[number].kgt, held))
    copies = {n: {o for o in nodes[n].held if o >= nodes[n].kgt} for n in answering}
    known = max(nodes[n].kgt for n in answering)
    while isinstance(step := core.step(), Copy):
        repair = dice.choice(step.repairs)
        offsets = set(range(repair.first_offset, repair.first_offset + repair.count))
        assert offsets <= copies[int(repair.source.node) - 1]
        copies.setdefault(int(repair.target.node) - 1, set()).update(offsets)
        core.on_repaired(repair)
    assert isinstance(step, Recovered)
    assert step.tail >= committed
    for offset in range(known, step.tail):
        assert sum(offset in held for held in copies.values()) >= replication


@pytest.mark.parametrize("is_lagging_first", [False, True])
def test_recovery_starts_at_the_highest_kgt_not_the_lowest(is_lagging_first: bool) -> None:
    """Neither response lists offsets 2 to 4, but they are committed."""
    lagging, ahead = _sealed(MEMBERS[0], 1, {1: 1}), _sealed(MEMBERS[1], 5, {5: 5})
    core = _recovery(3, 2, *((lagging, ahead) if is_lagging_first else (ahead, lagging)))
    assert core.step() == Copy((Repair(5, 1, MEMBERS[1], MEMBERS[0]),))
    assert _copy_all(core) == Recovered(6)


def test_records_from_an_earlier_repair_count_beyond_the_sealed_tail() -> None:
    reply = replace(_sealed(MEMBERS[0], 0, {0: 1, 1: 2}), tail_at_seal=0)
    assert _recovery(1, 1, reply).step() == Recovered(2)


def test_repair_counts_only_once_it_is_confirmed() -> None:
    core = _recovery(3, 2, _sealed(MEMBERS[0], 0, {0: 1, 1: 2}), _sealed(MEMBERS[2], 0, {}))
    assert core.step() == core.step() == Copy((Repair(0, 2, MEMBERS[0], MEMBERS[2]),))
    core.on_unavailable(MEMBERS[2])
    core.on_repaired(Repair(0, 1, MEMBERS[0], MEMBERS[2]))
    assert core.step() == Copy((Repair(1, 1, MEMBERS[0], MEMBERS[2]),))


def test_each_record_is_copied_from_a_replica_that_has_it() -> None:
    one, two = MEMBERS[:2]
    core = _recovery(3, 2, _sealed(one, 0, {0: 0, 2: 2}))
    core.on_unavailable(two)
    core.on_sealed(_sealed(two, 0, {1: 1}))
    assert core.step() == Copy(
        (Repair(0, 1, one, two), Repair(2, 1, one, two), Repair(1, 1, two, one))
    )


def test_long_repair_is_split_without_gaps() -> None:
    one, two = MEMBERS[:2]
    core = _recovery(2, 2, _sealed(one, 0, dict.fromkeys(range(1025), 0)))
    assert core.step() == Copy((Repair(0, 1024, one, two), Repair(1024, 1, one, two)))


def test_records_on_a_write_quorum_need_no_available_source() -> None:
    core = _recovery(3, 2, *(_sealed(member, 0, {0: 1}) for member in MEMBERS[:2]))
    for member in MEMBERS:
        core.on_unavailable(member)
    assert core.step() == Recovered(1)


def test_sealing_one_of_two_zones_is_enough() -> None:
    core = RecoveryCore(replace(_params(3, 2), zones=tuple("aab")), RecoveryOverrides())
    core.on_sealed(_sealed(MEMBERS[2], 4, {}))
    assert core.step() == Recovered(4)


def test_records_in_one_zone_are_copied_to_another() -> None:
    core = RecoveryCore(replace(_params(3, 2), zones=tuple("aab")), RecoveryOverrides())
    for member in MEMBERS[:2]:
        core.on_sealed(_sealed(member, 0, {0: 1}))
    assert core.step() == Copy((Repair(0, 1, MEMBERS[0], MEMBERS[2]),))
    core.on_unavailable(MEMBERS[2])
    assert core.step() == Wait("repair_copies", MEMBERS[2:3])


# --- Unsafe closes --------------------------------------------------------------------------------


def _unsafe_recovery(survivors: tuple[Member, ...], tail_min: int = 0) -> RecoveryCore:
    return RecoveryCore(_params(5, 3), RecoveryOverrides(survivors=Survivors(survivors, tail_min)))


def test_all_survivors_must_respond_and_receive_each_others_records() -> None:
    one, two, lost = MEMBERS[:3]
    core = _unsafe_recovery((one, two))
    assert core.step() == Seal((one, two))
    core.on_sealed(_sealed(lost, 9, {}))
    core.on_sealed(_sealed(one, 2, {}))
    core.on_unavailable(two)
    assert core.step() == Wait("seal_quorum", (two,))
    core.on_sealed(_sealed(two, 2, {2: 2, 3: 3, 5: 5}))
    assert core.step() == Copy((Repair(2, 2, two, one),))
    assert _copy_all(core) == Recovered(4, True)


@pytest.mark.parametrize(
    ("held", "tail_min", "tail", "holes_below"),
    [([], 0, 2, 0), ([2, 3], 3, 4, 0), ([3], 3, 4, 3), ([2], 5, 5, 5), ([2, 3, 5, 6], 5, 7, 5)],
)
def test_unsafe_tail_covers_applied_records_and_reports_holes(
    held: list[int], tail_min: int, tail: int, holes_below: int
) -> None:
    core = _unsafe_recovery(MEMBERS[:1], tail_min)
    core.on_sealed(_sealed(MEMBERS[0], 2, dict.fromkeys(held, 0)))
    assert core.step() == Recovered(tail, True, holes_below)


def test_segment_without_survivors_ends_after_the_applied_records() -> None:
    assert _unsafe_recovery((), 1 << 30).step() == Recovered(1 << 30, True, holes_below=1 << 30)
