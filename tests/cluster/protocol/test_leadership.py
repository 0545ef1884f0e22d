"""Tests when a node claims a partition, leads it and steps down."""

import random

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.cluster.protocol.leadership_harness import (
    ONE,
    THREE,
    TWO,
    LeadershipHarness,
    P,
    make_writer,
)

from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.failure_detector import (
    AnnouncedState,
    Gossip,
    HeartbeatCounter,
    ReplicaReport,
    Role,
)
from perdure.cluster.protocol.leadership import (
    CLAIM_BACKOFF_MS_INITIAL,
    CLAIM_BACKOFF_MS_MAX,
    CLAIM_RANK_WAIT_MS,
    CLAIM_RECHECK_MS,
    Abandon,
    Announce,
    Bootstrap,
    Drain,
    Effect,
    Follow,
    Lead,
    Offer,
    Pause,
    ReplicaState,
    Retire,
    StepDown,
    TakeOver,
)
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import NodeMeta
from perdure.cluster.protocol.segment_chain import Replicas
from perdure.core.invariant import InvariantViolation
from perdure.core.limits import (
    CLAIM_TIMEOUT_MS,
    CUT_OFF_PAUSE_MS,
    CUT_OFF_RESIGN_MS,
    HAND_OVER_MS,
    NOMINATION_GRACE_MS,
    NOMINATION_VALID_MS,
)


def test_nominated_replica_becomes_leader() -> None:
    harness = LeadershipHarness().start_leading()
    assert harness.core.state is ReplicaState.LEADER
    assert harness.core.report(9, 8) == ReplicaReport(P, Role.LEADER, 1, 9, 8)
    assert harness.wait(60_000) == []


def test_candidate_leads_after_applying_its_announcement() -> None:
    harness = LeadershipHarness().start_following()
    harness.core.on_nominated(harness.now, 0)
    epoch = harness.take_over()
    assert [harness.core.on_announced(other) for other in (epoch - 1, epoch + 1)] == [[], []]
    assert harness.core.report(1, 1).role is Role.CANDIDATE
    assert harness.core.on_announced(epoch) == [Lead(epoch)]
    assert harness.core.on_announced(epoch) == []


def test_node_outside_replica_set_is_idle() -> None:
    harness = LeadershipHarness(replicas=(2, 3))
    assert harness.read_register(harness.meta) == []
    assert harness.core.state is ReplicaState.IDLE
    assert harness.core.on_nominated(harness.now, 0) == []
    assert harness.wait(10**6) == []


def test_new_replica_follows_but_does_not_claim() -> None:
    harness = LeadershipHarness(replicas=(2, 3))
    sets = Replicas((TWO, THREE), (ONE, TWO))
    harness.meta = msgspec.structs.replace(harness.meta, replicas=sets)
    harness.start_following()
    assert harness.core.on_nominated(harness.now, 0) == []
    assert harness.wait(10**6) == []
    harness.meta = msgspec.structs.replace(harness.meta, replicas=Replicas((TWO, THREE)))
    assert harness.read_register(harness.meta) == [Retire()]


def test_new_replica_claims_if_all_current_ones_are_gone() -> None:
    harness = LeadershipHarness(replicas=(2,))
    harness.meta = msgspec.structs.replace(harness.meta, replicas=Replicas((TWO,), (ONE, TWO)))
    harness.start_following().end_node(2)
    assert harness.core.on_nominated(harness.now, 0) == [TakeOver(0, "never led")]


def test_live_leader_is_not_replaced() -> None:
    harness = LeadershipHarness().start_following()
    harness.read_register(harness.open_segment_for(make_writer(2)))
    for _ in range(40):
        harness.receive_gossip(2, ReplicaReport(P, Role.LEADER, 1, 5, 5))
        assert harness.wait(1_000) == []
        assert harness.core.on_nominated(harness.now, 1) == []


def test_nominee_claims_when_it_sees_the_leader_gone() -> None:
    harness = LeadershipHarness().start_following()
    harness.read_register(harness.open_segment_for(make_writer(2)))
    assert harness.core.on_nominated(harness.now, 0) == []  # for an earlier epoch
    assert harness.core.on_nominated(harness.now, 1) == []
    assert harness.wait(100) == []
    harness.end_node(2)
    assert harness.wait(100) == [TakeOver(1, "leader gone")]
    assert harness.wait(100) == []


def test_nomination_expires() -> None:
    harness = LeadershipHarness().start_following()
    harness.read_register(harness.open_segment_for(make_writer(2)))
    assert harness.core.on_nominated(harness.now, 1) == []
    harness.now += NOMINATION_VALID_MS
    harness.end_node(2)
    assert harness.wait(0) == []


@pytest.mark.parametrize(("replicas", "rank"), [((1, 2, 3), 0), ((3, 1, 2), 1), ((2, 1, 3), 0)])
def test_replicas_claim_by_rank_without_controller(replicas: tuple[int, ...], rank: int) -> None:
    harness = LeadershipHarness(replicas).start_following()
    harness.read_register(harness.open_segment_for(make_writer(2)))
    harness.end_node(2)
    assert harness.wait(0, draw=0.5) == []
    wait = NOMINATION_GRACE_MS + int(CLAIM_RANK_WAIT_MS * (rank + 0.5))
    assert harness.wait(wait - 1) == []
    assert harness.wait(1) == [TakeOver(1, "leader gone")]


@pytest.mark.parametrize(("zones", "rank"), [("bca", 1), ("bac", 0), ("b", 0), ("c", 1)])
def test_replicas_claim_in_the_order_of_leader_zones(zones: str, rank: int) -> None:
    harness = LeadershipHarness().start_following()
    for node, zone in enumerate("abc", 1):
        value = NodeMeta(f"n{node}", 1, 1, "", zone=zone, leader_zones=tuple(zones))
        harness.nodes[NodeId(node)] = value
    harness.read_register(harness.open_segment_for(make_writer(2)))
    harness.end_node(2)
    assert harness.wait(0) == []
    assert harness.wait(NOMINATION_GRACE_MS + CLAIM_RANK_WAIT_MS * rank - 1) == []
    assert harness.wait(1) == [TakeOver(1, "leader gone")]


def test_restarted_leader_node_has_lost_leadership() -> None:
    harness = LeadershipHarness().start_following()
    harness.read_register(harness.open_segment_for(make_writer(2)))
    harness.detector.on_gossip(
        Gossip((HeartbeatCounter(make_writer(2, 2), 1, AnnouncedState.WELL),))
    )
    harness.core.on_nominated(harness.now, 1)
    assert harness.core.state is ReplicaState.CLAIMING


def test_recent_claim_of_live_node_is_respected() -> None:
    harness = LeadershipHarness().start_following()
    harness.read_register(harness.open_segment_for(make_writer(2)))
    harness.read_register(harness.claim_for(make_writer(3)))
    harness.end_node(2)
    assert harness.wait(CLAIM_TIMEOUT_MS - 1) == []
    assert harness.core.on_nominated(harness.now, 2) == []
    assert harness.wait(1) == [TakeOver(2, "leader gone")]


def test_claim_that_was_given_up_is_ignored() -> None:
    other = LeadershipHarness().start_following()
    other.core.on_nominated(other.now, 0)
    other.core.on_claimed(2)
    other.core.on_takeover_failed(other.now, 0.5)

    harness = LeadershipHarness().start_following()
    harness.read_register(harness.open_segment_for(make_writer(2)))
    harness.read_register(harness.claim_for(make_writer(3)))
    harness.receive_gossip(3, other.core.report(5, 5))
    harness.end_node(2)
    assert harness.core.on_nominated(harness.now, 2) == [TakeOver(2, "leader gone")]


def test_claim_of_dead_node_is_ignored() -> None:
    harness = LeadershipHarness().start_following()
    harness.read_register(harness.open_segment_for(make_writer(2)))
    harness.read_register(harness.claim_for(make_writer(3)))
    harness.end_node(2)
    harness.end_node(3)
    harness.core.on_nominated(harness.now, 2)
    assert harness.core.state is ReplicaState.CLAIMING


def test_live_leader_survives_old_claim() -> None:
    harness = LeadershipHarness().start_following()
    harness.read_register(harness.open_segment_for(make_writer(2)))
    harness.read_register(harness.claim_for(make_writer(3)))
    for _ in range(40):
        harness.receive_gossip(2, ReplicaReport(P, Role.LEADER, 1, 5, 5))
        assert harness.wait(1_000) == []


def test_leader_without_leader_reports_is_replaced() -> None:
    harness = LeadershipHarness().start_following()
    harness.read_register(harness.open_segment_for(make_writer(2)))
    harness.receive_gossip(2, ReplicaReport(P, Role.FOLLOWER, 0, 5, 5))  # from before it led
    assert harness.wait(CLAIM_TIMEOUT_MS - 1) == []
    assert harness.core.on_nominated(harness.now, 1) == []
    assert harness.wait(1) == [TakeOver(1, "leader silent")]


@pytest.mark.parametrize("role", [Role.FOLLOWER, Role.ABSENT])
def test_leader_that_stepped_down_is_replaced_at_once(role: Role) -> None:
    harness = LeadershipHarness().start_following()
    harness.read_register(harness.open_segment_for(make_writer(2)))
    harness.core.on_nominated(harness.now, 1)
    harness.receive_gossip(2, ReplicaReport(P, role, 1, 5, 5))
    assert harness.wait(1) == [TakeOver(1, "leader resigned")]


def test_failed_claims_back_off() -> None:
    harness = LeadershipHarness().start_following()
    wait = CLAIM_BACKOFF_MS_INITIAL
    for _ in range(8):
        harness.core.on_nominated(harness.now, 0)
        assert harness.core.state is ReplicaState.CLAIMING
        assert harness.core.on_takeover_failed(harness.now, 0.5) == []
        harness.now += wait - 1
        assert harness.core.on_nominated(harness.now, 0) == []
        assert harness.wait(0) == []
        assert harness.wait(1) == [TakeOver(0, "never led")]
        harness.core.on_takeover_failed(harness.now, 0.5)
        wait = min(wait * 4, CLAIM_BACKOFF_MS_MAX)
        harness.now += CLAIM_BACKOFF_MS_MAX


def test_overtaken_claim_is_abandoned() -> None:
    harness = LeadershipHarness().start_following()
    harness.core.on_nominated(harness.now, 0)
    harness.read_register(harness.claim_for(make_writer(1)))
    harness.core.on_claimed(1)
    assert harness.read_register(harness.claim_for(make_writer(3))) == [Abandon()]
    assert harness.core.state is ReplicaState.FOLLOWING
    assert harness.core.on_opened(1) == []


def test_leader_steps_down_for_later_segment_not_for_claim() -> None:
    harness = LeadershipHarness().start_leading()
    assert harness.read_register(harness.claim_for(make_writer(2))) == []
    assert harness.core.report(5, 5).role is Role.LEADER
    assert harness.read_register(harness.extend()) == [StepDown(1, "another segment follows")]
    assert harness.core.report(5, 5) == ReplicaReport(P, Role.FOLLOWER, 1, 5, 5)


def test_leader_steps_down_when_segment_is_sealed() -> None:
    harness = LeadershipHarness().start_leading()
    assert harness.core.on_log_stopped("sealed") == [StepDown(1, "sealed")]
    assert harness.core.on_log_stopped("sealed") == []


def test_handover_drains_then_offers() -> None:
    harness = LeadershipHarness().start_leading()
    assert harness.core.on_hand_over(harness.now, TWO, 7) == []
    assert harness.core.on_hand_over(harness.now, TWO, 1) == [Drain(TWO)]
    assert harness.core.report(5, 5).role is Role.LEADER
    assert harness.core.on_drained(harness.now) == [StepDown(1, "handed over"), Offer(TWO, 1)]
    harness.now += HAND_OVER_MS - 1
    assert harness.core.on_nominated(harness.now, 1) == []
    assert harness.wait(0) == []
    assert harness.wait(1) == [TakeOver(1, "leader resigned")]


@pytest.mark.parametrize("has_led", [False, True])
def test_former_leader_claims_if_successor_dies(has_led: bool) -> None:
    harness = LeadershipHarness().start_leading()
    harness.core.on_hand_over(harness.now, TWO, 1)
    harness.core.on_drained(harness.now)
    if has_led:
        harness.read_register(harness.open_segment_for(make_writer(2)))
    assert harness.core.on_nominated(harness.now, harness.meta.epoch) == []
    harness.end_node(2)
    (claim,) = harness.core.on_nominated(harness.now, harness.meta.epoch)
    assert isinstance(claim, TakeOver)


def test_offer_is_accepted_unless_outdated() -> None:
    harness = LeadershipHarness().start_following()
    harness.read_register(harness.open_segment_for(make_writer(2)))
    harness.read_register(harness.open_segment_for(make_writer(2)))
    assert harness.core.on_offer(1) == []
    assert harness.core.on_offer(2) == [TakeOver(2, "hand-over")]
    assert harness.core.on_offer(2) == []


def test_offer_may_be_newer_than_known_register() -> None:
    harness = LeadershipHarness().start_following()
    assert harness.core.on_offer(5) == [TakeOver(5, "hand-over")]


def test_nodeset_change_is_handover_to_same_node() -> None:
    harness = LeadershipHarness().start_leading()
    assert harness.core.on_hand_over(harness.now, ONE, 1) == [Drain(ONE)]
    assert harness.core.on_drained(harness.now) == [
        StepDown(1, "handed over"),
        TakeOver(1, "new nodeset"),
    ]
    epoch = harness.take_over()
    assert harness.core.on_announced(epoch) == [Lead(2)]


def test_handover_times_out() -> None:
    harness = LeadershipHarness().start_leading()
    harness.core.on_hand_over(harness.now, TWO, 1)
    assert harness.wait(HAND_OVER_MS - 1) == []
    assert harness.wait(1) == [StepDown(1, "the hand-over took too long")]
    assert harness.core.on_drained(harness.now) == []


def test_leader_without_commits_pauses_then_steps_down() -> None:
    harness = LeadershipHarness().start_leading()
    harness.core.on_progress(CUT_OFF_PAUSE_MS - 1)
    assert harness.wait(1) == []
    harness.core.on_progress(CUT_OFF_PAUSE_MS)
    assert harness.wait(1) == [Pause(True)]
    assert harness.wait(1) == []
    harness.core.on_progress(0)
    assert harness.wait(1) == [Pause(False)]
    harness.core.on_progress(CUT_OFF_RESIGN_MS)
    assert harness.wait(1) == [StepDown(1, "cut off")]
    harness.now += CLAIM_BACKOFF_MS_MAX - 1
    assert harness.core.on_nominated(harness.now, 1) == []
    assert harness.wait(0) == []
    assert harness.wait(1) == [TakeOver(1, "leader resigned")]


_UNFINISHED = [StepDown(1, "a takeover was left unfinished"), TakeOver(2, "leader resigned")]


def test_leader_finishes_a_takeover_whose_claimant_is_gone() -> None:
    harness = LeadershipHarness().start_leading()
    harness.core.on_progress(0, is_partly_sealed=True)
    assert harness.wait(1) == []  # It hasn't seen the claim yet.
    harness.read_register(harness.claim_for(make_writer(2)))
    assert harness.wait(1) == []
    harness.end_node(2)
    assert harness.wait(1) == _UNFINISHED


def test_leader_finishes_a_takeover_that_has_timed_out() -> None:
    harness = LeadershipHarness().start_leading()
    harness.read_register(harness.claim_for(make_writer(2)))
    harness.core.on_progress(0, is_partly_sealed=True)
    assert harness.wait(CLAIM_TIMEOUT_MS - 1) == []
    assert harness.wait(1) == _UNFINISHED


def test_leader_ignores_an_abandoned_claim_that_sealed_nothing() -> None:
    harness = LeadershipHarness().start_leading()
    harness.read_register(harness.claim_for(make_writer(2)))
    harness.end_node(2)
    assert harness.wait(CLAIM_TIMEOUT_MS) == []


def _isolate(harness: LeadershipHarness) -> None:
    for _ in range(20):
        harness.detector.tick(0)
    assert harness.detector.is_isolated


def test_isolated_leader_pauses_then_steps_down() -> None:
    harness = LeadershipHarness().start_leading()
    _isolate(harness)
    assert harness.wait(0) == []
    assert harness.wait(CUT_OFF_PAUSE_MS) == [Pause(True)]
    assert harness.wait(CUT_OFF_RESIGN_MS - CUT_OFF_PAUSE_MS) == [StepDown(1, "cut off")]
    assert harness.wait(10**6) == []


def test_isolated_node_abandons_takeover() -> None:
    harness = LeadershipHarness().start_following()
    harness.core.on_nominated(harness.now, 0)
    _isolate(harness)
    assert harness.wait(0) == []
    assert harness.wait(CUT_OFF_RESIGN_MS) == [Abandon()]


def test_stopping_node_does_not_claim() -> None:
    harness = LeadershipHarness().start_following()
    harness.detector.intention = AnnouncedState.STOPPING
    assert harness.core.on_nominated(harness.now, 0) == []
    assert harness.wait(10**6) == []


@pytest.mark.parametrize("state", ["following", "claiming", "leading"])
def test_broken_tables_end_leadership_and_takeover(state: str) -> None:
    harness = (
        LeadershipHarness().start_leading()
        if state == "leading"
        else LeadershipHarness().start_following()
    )
    if state == "claiming":
        harness.core.on_nominated(harness.now, 0)
    expected = {"following": [], "claiming": [Abandon()], "leading": [StepDown(1, "ahead of log")]}
    assert harness.core.on_broken("ahead of log") == expected[state]
    assert harness.core.report(5, 5).role is Role.ABSENT
    assert harness.core.on_nominated(harness.now, harness.meta.epoch) == []
    assert harness.wait(10**6) == []


@pytest.mark.parametrize("is_claiming", [False, True])
def test_tables_behind_trim_point_are_replaced(is_claiming: bool) -> None:
    harness = LeadershipHarness().start_following()
    if is_claiming:
        harness.core.on_nominated(harness.now, 0)
    assert harness.core.on_gap() == ([Abandon()] if is_claiming else []) + [Bootstrap()]
    assert harness.core.report(5, 5).role is Role.ABSENT
    assert harness.core.on_nominated(harness.now, harness.meta.epoch) == []
    assert harness.core.on_gap() == []
    assert harness.core.on_bootstrapped() == [Follow()]


def test_removed_replica_leads_until_handover() -> None:
    harness = LeadershipHarness().start_leading()
    harness.meta = msgspec.structs.replace(harness.meta, replicas=Replicas((TWO, THREE)))
    assert harness.read_register(harness.meta) == []
    harness.core.on_hand_over(harness.now, TWO, 1)
    assert harness.core.on_drained(harness.now) == [
        StepDown(1, "handed over"),
        Offer(TWO, 1),
        Retire(),
    ]


def test_falling_epoch_is_rejected() -> None:
    harness = LeadershipHarness().start_following()
    before = harness.meta
    harness.read_register(harness.open_segment_for(make_writer(2)))
    with pytest.raises(InvariantViolation, match="I-19"):
        harness.read_register(before)


def _follow_node_two() -> LeadershipHarness:
    harness = LeadershipHarness().start_following()
    harness.read_register(harness.open_segment_for(make_writer(2)))
    return harness


def _recovering() -> LeadershipHarness:
    harness = LeadershipHarness().start_following()
    harness.core.on_nominated(harness.now, 0)
    harness.read_register(harness.claim_for(make_writer(1)))
    harness.core.on_claimed(1)
    return harness


def test_claim_is_given_up_if_the_leader_returns_before_the_seal() -> None:
    harness = _follow_node_two()
    harness.now += CLAIM_TIMEOUT_MS
    assert harness.core.on_nominated(harness.now, 1) == [TakeOver(1, "leader silent")]
    harness.read_register(harness.claim_for(make_writer(1)))
    assert harness.core.check_claim(harness.now) is None
    harness.receive_gossip(2, ReplicaReport(P, Role.LEADER, 1, 5, 5))
    assert "has a leader" in harness.core.check_claim(harness.now)


def test_first_claim_and_handover_need_no_second_check() -> None:
    first, offered = _recovering(), _follow_node_two()
    offered.core.on_offer(1)
    assert first.core.check_claim(first.now) is None
    assert offered.core.check_claim(offered.now) is None


def test_node_in_a_minority_gives_each_leader_time_to_reappear() -> None:
    harness = _follow_node_two()
    _isolate(harness)
    for _ in range(2):
        assert "cut off" in harness.core.check_claim(harness.now)
        harness.now += CLAIM_RECHECK_MS
        assert "cut off" in harness.core.check_claim(harness.now - 1)
        assert harness.core.check_claim(harness.now) is None
        harness.read_register(harness.open_segment_for(make_writer(3)))


def test_node_in_a_majority_replaces_a_dead_leader_immediately() -> None:
    harness = _follow_node_two()
    for _ in range(20):
        harness.detector.tick(0)
        harness.receive_gossip(3)
    assert harness.core.check_claim(harness.now) is None


def test_late_events_do_not_affect_a_leader() -> None:
    core = LeadershipHarness().start_leading().core
    assert core.on_bootstrapped() == core.on_repaired() == core.on_gap() == []
    assert core.on_claimed(2) == core.on_opened(1) == core.on_takeover_failed(0, 0.5) == []
    assert (core.state, core.epoch) == (ReplicaState.LEADER, 1)


def test_late_events_do_not_restore_a_former_leader() -> None:
    core = LeadershipHarness().start_leading().core
    core.on_log_stopped("sealed")
    assert core.on_announced(1) == core.on_hand_over(0, TWO, 1) == []
    assert core.report(9, 8) == ReplicaReport(P, Role.FOLLOWER, 1, 9, 8)


def test_node_announces_only_the_epoch_that_it_claimed() -> None:
    core = _recovering().core
    assert core.on_opened(0) == core.on_opened(2) == core.on_announced(1) == []
    assert core.on_opened(1) == [Announce(1)]


def test_epoch_cannot_be_claimed_twice() -> None:
    core = LeadershipHarness().start_leading().core
    core.on_log_stopped("sealed")
    core.on_offer(1)
    with pytest.raises(InvariantViolation, match="epochs grow"):
        core.on_claimed(1)


def test_outdated_register_does_not_interrupt_a_takeover() -> None:
    harness = LeadershipHarness().start_following()
    harness.core.on_offer(1)
    harness.core.on_claimed(2)
    assert harness.read_register(harness.claim_for(make_writer(2))) == []
    assert harness.core.on_opened(2) == [Announce(2)]
    assert harness.read_register(harness.meta) == []


def test_removed_replica_retains_its_tables_until_its_takeover_ends() -> None:
    harness = _recovering()
    removed = msgspec.structs.replace(harness.meta, replicas=Replicas((TWO, THREE)))
    assert harness.read_register(removed) == []
    assert harness.core.on_takeover_failed(harness.now, 0.5) == [Retire()]


@pytest.mark.parametrize("is_broken", [False, True])
def test_repaired_replica_bootstraps_again(is_broken: bool) -> None:
    core = LeadershipHarness().start_following().core
    if is_broken:
        core.on_broken("damaged")
    assert (core.on_repaired(), core.broken_reason) == ([Bootstrap()], None)


@pytest.mark.parametrize(
    ("role", "epoch"), [(Role.FOLLOWER, 0), (Role.CANDIDATE, 1), (Role.LEADER, 1)]
)
def test_claim_is_respected_until_its_node_reports_giving_up(role: Role, epoch: int) -> None:
    harness = LeadershipHarness().start_following()
    harness.read_register(harness.claim_for(make_writer(3)))
    harness.receive_gossip(3, ReplicaReport(P, role, epoch, 5, 5))
    assert harness.core.on_nominated(harness.now, 1) == []


@pytest.mark.parametrize("has_segment", [False, True])
def test_unrelated_register_changes_do_not_postpone_a_claim(has_segment: bool) -> None:
    harness = LeadershipHarness().start_following()
    harness.claim_for(make_writer(2))
    harness.read_register(harness.extend() if has_segment else harness.meta)
    assert harness.wait(CLAIM_TIMEOUT_MS) == []
    harness.read_register(segment_chain.freeze(harness.meta, True))
    harness.wait(NOMINATION_GRACE_MS)
    assert harness.core.state is ReplicaState.CLAIMING


def test_new_epoch_restarts_the_wait_and_needs_its_own_nomination() -> None:
    harness = LeadershipHarness().start_following()
    harness.wait(0)
    harness.end_node(2)
    harness.read_register(harness.open_segment_for(make_writer(2)))
    assert harness.wait(NOMINATION_GRACE_MS) == []
    assert harness.core.on_nominated(harness.now, 2) == []
    assert harness.core.on_nominated(harness.now, 0) == []  # outdated, so it replaces nothing
    harness.read_register(harness.claim_for(make_writer(2)))
    assert harness.wait(0) == [TakeOver(2, "leader gone")]


def test_new_replica_does_not_claim_while_any_current_one_is_alive() -> None:
    harness = LeadershipHarness()
    harness.meta = msgspec.structs.replace(harness.meta, replicas=Replicas((TWO, THREE), (ONE,)))
    harness.start_following().end_node(2)
    assert harness.core.on_nominated(harness.now, 0) == []


def test_follower_does_nothing_when_another_node_takes_over() -> None:
    harness = _follow_node_two()
    assert harness.read_register(harness.open_segment_for(make_writer(3))) == []


def test_own_later_claim_does_not_interrupt_a_takeover() -> None:
    harness = _recovering()
    assert harness.read_register(harness.claim_for(make_writer(1))) == []


def test_offer_overrides_a_pending_claim() -> None:
    harness = _follow_node_two()
    harness.read_register(harness.claim_for(make_writer(3)))
    assert harness.core.on_offer(1) == [TakeOver(2, "hand-over")]


def test_node_in_a_minority_does_not_wait_for_its_own_earlier_term() -> None:
    harness = LeadershipHarness().start_leading()
    harness.core.on_log_stopped("sealed")
    _isolate(harness)
    assert harness.core.check_claim(harness.now) is None


def test_node_does_not_claim_while_it_waits_for_the_leader_to_reappear() -> None:
    harness = _follow_node_two()
    _isolate(harness)
    harness.core.check_claim(harness.now)
    harness.receive_gossip(3)
    harness.now += CLAIM_RECHECK_MS - 1
    assert harness.core.on_nominated(harness.now, 1) == []
    assert harness.wait(1) == [TakeOver(1, "leader gone")]


def test_node_does_not_claim_before_comparing_clocks(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = LeadershipHarness().start_following()
    monkeypatch.setattr(type(harness.detector), "has_compared_clocks", False)
    assert harness.core.on_nominated(harness.now, 0) == []


def test_former_leader_claims_if_successor_resigns() -> None:
    harness = LeadershipHarness().start_leading()
    harness.core.on_hand_over(harness.now, TWO, 1)
    harness.core.on_drained(harness.now)
    harness.read_register(harness.open_segment_for(make_writer(2)))
    harness.receive_gossip(2, ReplicaReport(P, Role.FOLLOWER, 2, 5, 5))
    assert harness.core.on_nominated(harness.now, 2) == [TakeOver(2, "leader resigned")]


def test_silence_is_measured_from_the_last_report_of_the_leader() -> None:
    harness = _follow_node_two()
    harness.receive_gossip(2, ReplicaReport(P, Role.LEADER, 1, 5, 5))
    harness.wait(1_000)
    harness.receive_gossip(2, ReplicaReport(P + 1, Role.LEADER, 1, 5, 5))
    harness.now += CLAIM_TIMEOUT_MS - 1
    assert harness.core.on_nominated(harness.now, 1) == []
    assert harness.wait(1) == [TakeOver(1, "leader silent")]


def test_leader_resumes_when_its_isolation_ends() -> None:
    harness = LeadershipHarness().start_leading()
    _isolate(harness)
    harness.wait(0)
    assert harness.wait(CUT_OFF_PAUSE_MS) == [Pause(True)]
    harness.receive_gossip(2)
    assert harness.wait(CUT_OFF_RESIGN_MS) == [Pause(False)]


def test_stalled_candidate_steps_down_without_pausing() -> None:
    harness = _recovering()
    harness.core.on_opened(1)
    harness.core.on_progress(CUT_OFF_PAUSE_MS)
    assert harness.wait(0) == []
    harness.core.on_progress(CUT_OFF_RESIGN_MS)
    assert harness.wait(0) == [StepDown(1, "cut off")]


@pytest.mark.smoke
@settings(max_examples=300)
@given(st.integers(0, 2**32), st.integers(1, 80))
def test_leadership_always_follows_announcement(seed: int, steps: int) -> None:
    dice = random.Random(seed)
    harness = LeadershipHarness()
    announced: set[int] = set()
    led: list[int] = []
    acting: int | None = None
    for _ in range(steps):
        for effect in _anything(harness, dice):
            match effect:
                case Announce(epoch):
                    assert epoch == harness.core.epoch
                    announced.add(epoch)
                case Lead(epoch):
                    assert epoch in announced
                    assert not led or epoch > led[-1]
                    assert acting is None
                    led.append(epoch)
                    acting = epoch
                case StepDown(epoch, _):
                    assert acting in (None, epoch)
                    acting = None
                case _:
                    pass
        is_leader = harness.core.state in (ReplicaState.LEADER, ReplicaState.DRAINING)
        assert is_leader == (acting is not None)


def _anything(harness: LeadershipHarness, dice: random.Random) -> list[Effect]:
    core, now = harness.core, harness.now
    epoch = max(0, harness.meta.epoch + dice.choice((-1, 0, 0, 0, 1)))
    match dice.randrange(15):
        case 0:
            return harness.read_register(harness.claim_for(make_writer(dice.randint(1, 3))))
        case 1 if harness.meta.claim and segment_chain.open_segment(harness.meta) is None:
            return harness.read_register(harness.extend())
        case 2:
            return core.on_bootstrapped()
        case 3:
            return core.on_nominated(now, epoch)
        case 4:
            return core.on_offer(epoch)
        case 5 if core.state is ReplicaState.CLAIMING:
            harness.read_register(harness.claim_for(make_writer(1)))
            return core.on_claimed(harness.meta.epoch)
        case 6:
            return core.on_opened(core.epoch)
        case 7 | 8:
            return core.on_announced(core.epoch)
        case 9:
            return core.on_takeover_failed(now, dice.random())
        case 10:
            return core.on_hand_over(now, NodeId(dice.randint(1, 3)), core.epoch)
        case 11:
            return core.on_drained(now)
        case 12 if dice.random() < 0.2:
            return core.on_broken("test")
        case 13 if dice.random() < 0.3:
            return core.on_log_stopped("sealed")
        case _:
            harness.receive_gossip(
                dice.randint(2, 3),
                intention=dice.choice((AnnouncedState.WELL, AnnouncedState.FAILING_OVER)),
            )
            core.on_progress(dice.choice((0, 0, CUT_OFF_PAUSE_MS, CUT_OFF_RESIGN_MS)))
            return harness.wait(dice.choice((250, 2_000, 20_000)), dice.random())
