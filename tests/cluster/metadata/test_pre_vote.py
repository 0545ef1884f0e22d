"""Pre-vote prevents needless elections, but never a necessary one."""

import pytest
from tests.cluster.metadata.three_members import ThreeMembers

from perdure.cluster.metadata.raft.member import RaftMember
from perdure.cluster.metadata.raft.messages import PreVote, RequestVote
from perdure.cluster.metadata.raft.state_machine import Written


def _with_isolated_follower() -> tuple[ThreeMembers, RaftMember, RaftMember]:
    """Returns a quorum, its leader, and a follower that has timed out and missed a write."""
    quorum = ThreeMembers()
    leader = quorum.leader()
    follower = next(member for member in quorum.members.values() if member is not leader)
    quorum.isolate(follower.identity.node)
    assert quorum.cas(leader, "a", None, b"") == Written(1)
    quorum.run(1)
    assert follower.status().leader is None
    return quorum, leader, follower


def test_returning_member_does_not_unseat_the_leader() -> None:
    quorum, leader, follower = _with_isolated_follower()
    term = leader.term()
    quorum.cuts.clear()
    quorum.run(1)
    assert (follower.status().leader, follower.term()) == (leader.identity.node, term)


def test_late_pre_vote_starts_no_election() -> None:
    quorum, leader, follower = _with_isolated_follower()
    term, latest = leader.term(), follower._pre_voting._round
    follower.on_message(leader.identity.node, PreVote(latest - 1))
    quorum.turn()
    quorum.cuts.clear()
    quorum.run(0.5)
    follower.on_message(leader.identity.node, PreVote(latest))
    quorum.turn()
    assert follower.term() == term


@pytest.mark.parametrize("is_leader_alive", [True, False])
def test_member_with_a_later_term_and_an_older_log_rejoins(is_leader_alive: bool) -> None:
    quorum, leader, follower = _with_isolated_follower()
    follower.on_message(leader.identity.node, RequestVote(77, 0, 0))
    if not is_leader_alive:
        quorum.kill(leader.identity.node)
    quorum.cuts.clear()
    quorum.run(4)
    assert follower.term() > 77
    assert "a" in follower.state.registers


@pytest.mark.parametrize("seed", range(3))
def test_leader_is_elected_if_a_round_trip_exceeds_the_shortest_timeout(seed: int) -> None:
    quorum = ThreeMembers(seed=seed)
    leader = quorum.leader()
    behind = leader.identity.node % 3 + 1
    quorum.isolate(behind)
    assert quorum.cas(leader, "a", None, b"") == Written(1)
    quorum.kill(leader.identity.node)
    quorum.cuts.clear()
    for _ in range(40):
        in_flight = [(pair, frame) for pair, queue in quorum.queues.items() for frame in queue]
        quorum.queues.clear()
        quorum.clock.now += 0.39
        for member in quorum.members.values():
            member.tick()
        for (sender, node), frame in in_flight:
            if node in quorum.members:
                quorum.members[node].receive(sender, frame)
                quorum.members[node].tick()
    assert "a" in quorum.members[behind].state.registers
