"""The choice of a new segment's replicas and quorum rule."""

import itertools
from collections import Counter
from collections.abc import Collection

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from perdure.cluster.protocol.log_types import Member, NodeId
from perdure.cluster.protocol.nodesets import LogCandidate, NodesetRequest, choose_nodeset
from perdure.cluster.protocol.quorum_math import QuorumRule, check_nodeset_size


def _ids(*nodes: int) -> tuple[NodeId, ...]:
    return tuple(NodeId(node) for node in nodes)


def _logs(count: int, zones: int = 0) -> list[LogCandidate]:
    return [
        LogCandidate(Member(NodeId(n), b"%d" % n), f"z{n % zones}" if zones else "")
        for n in range(1, count + 1)
    ]


def _nodes(members: tuple[Member, ...] | None) -> list[int]:
    assert members is not None
    return [member.node for member in members]


def _choose(
    partition: int,
    leader: NodeId,
    logs: list[LogCandidate],
    previous: Collection[NodeId],
    copies: int,
) -> tuple[Member, ...] | None:
    request = NodesetRequest(
        partition=partition, leader=leader, replication=copies, previous=previous
    )
    rule = choose_nodeset(request, logs)
    return rule.nodeset if rule is not None else None


def _in_zones(layout: str, leader: int = 1, tables: tuple[int, ...] = ()) -> QuorumRule | None:
    """Chooses with the zone quorum. A letter is a node's zone; upper case is dead, "-" no zone."""
    logs = [
        LogCandidate(Member(NodeId(n), b""), zone.lower().strip("-"), is_alive=not zone.isupper())
        for n, zone in enumerate(layout, 1)
    ]
    request = NodesetRequest(
        partition=0, leader=NodeId(leader), replication=2, spans_zones=True, tables=_ids(*tables)
    )
    return choose_nodeset(request, logs)


@pytest.mark.parametrize(
    ("candidates", "replication", "size"),
    [(1, 1, 1), (5, 1, 1), (2, 2, 2), (3, 2, 3), (9, 2, 3), (3, 3, 3), (4, 3, 4), (9, 3, 5)],
)
def test_nodeset_has_at_most_2r_minus_1_replicas(
    candidates: int, replication: int, size: int
) -> None:
    chosen = _choose(0, NodeId(1), _logs(candidates), (), replication)
    assert len(set(_nodes(chosen))) == size
    check_nodeset_size(size, replication)


def test_nodeset_needs_enough_live_nodes() -> None:
    assert _choose(0, NodeId(1), _logs(1), (), 2) is None
    assert _choose(0, NodeId(1), [], (), 1) is None


def test_dead_log_servers_only_fill_up_a_nodeset() -> None:
    logs = _logs(3)
    logs[1] = replace(logs[1], is_alive=False)
    assert sorted(_nodes(_choose(0, NodeId(1), logs, (), 2))) == [1, 2, 3]
    # If there are enough others, it is left out.
    many = [*logs, LogCandidate(Member(NodeId(4), b"4"), load=9)]
    assert sorted(_nodes(_choose(0, NodeId(1), many, _ids(2), 2))) == [1, 3, 4]
    logs[2] = replace(logs[2], is_alive=False)
    assert _choose(0, NodeId(1), logs, (), 2) is None


def test_nodeset_starts_with_the_writer() -> None:
    for partition in range(50):
        assert _nodes(_choose(partition, NodeId(7), _logs(9, 3), (), 2))[0] == 7
        assert 12 not in _nodes(_choose(partition, NodeId(12), _logs(9, 3), (), 2))


def test_previous_members_are_kept_unless_overloaded() -> None:
    chosen = _choose(0, NodeId(1), _logs(9), _ids(4, 6), 2)
    assert sorted(_nodes(chosen)) == [1, 4, 6]
    candidates = [
        LogCandidate(candidate.member, load=5 if candidate.member.node == 4 else 0)
        for candidate in _logs(9)
    ]
    assert 4 not in _nodes(_choose(0, NodeId(1), candidates, _ids(4, 6), 2))


@pytest.mark.smoke
@given(
    st.integers(1, 12), st.integers(1, 4), st.integers(1, 3), st.integers(0, 99), st.integers(1, 12)
)
def test_nodeset_spreads_over_zones(
    candidates: int, zones: int, replication: int, partition: int, me: int
) -> None:
    logs = _logs(candidates, zones)
    chosen = _choose(partition, NodeId(me), logs, _ids(2, 4, 6), replication)
    if candidates < replication:
        assert chosen is None
        return
    zone = {candidate.member.node: candidate.zone for candidate in logs}
    used = Counter(zone[NodeId(node)] for node in _nodes(chosen))
    room = Counter(zone.values())
    for one, other in itertools.permutations(room, 2):
        # No zone has two more than another one that has unused nodes.
        assert used[one] - used[other] <= 1 or used[other] == room[other]


def test_nodesets_spread_over_log_servers() -> None:
    named = Counter(
        node
        for partition in range(300)
        for node in _nodes(_choose(partition, NodeId(1 + partition % 6), _logs(6), (), 2))
    )
    assert max(named.values()) - min(named.values()) < 60


@pytest.mark.parametrize(
    ("layout", "zones", "copies"),
    [
        ("abc", "abc", 2),
        ("aabbcc", "abc", 2),
        ("aabbc", "abc", 2),
        ("abC", "abc", 2),
        ("abCd", "abd", 2),
        ("aab", "aab", 2),
        ("aabb", "aabb", 3),
        ("aaabbb", "aabb", 3),
        ("aabB", "aabb", 3),  # ready for the next failure as soon as the node is back
        ("aabbC", "aabbc", 3),  # survives a node now, and a zone once c is back
        ("aabb-", "aabb", 3),
    ],
)
def test_zone_quorum_nodeset_survives_as_much_as_possible(
    layout: str, zones: str, copies: int
) -> None:
    for leader in (n for n, zone in enumerate(layout, 1) if zone.islower()):
        rule = _in_zones(layout, leader)
        assert rule is not None and rule.nodes[0] == leader
        assert ("".join(sorted(rule.zones)), rule.replication) == (zones, copies)
        check_nodeset_size(len(rule.nodeset), rule.replication)


@pytest.mark.parametrize("layout", ["aaBB", "aaa", "aaaBC", "aa-", "a--B"])
def test_zone_quorum_never_falls_back_to_one_zone(layout: str) -> None:
    assert _in_zones(layout) is None


def test_nodeset_contains_the_table_replicas_unless_they_share_a_zone() -> None:
    for tables in itertools.product((1,), (3, 4), (5, 6)):
        rule = _in_zones("aabbcc", tables=tables)
        assert rule is not None and sorted(rule.nodes) == list(tables)
    rule = _in_zones("aaabbb", tables=(1, 5, 6))
    assert rule is not None and {1, 5, 6} <= set(rule.nodes)
    rule = _in_zones("aabbcc", tables=(1, 2, 4))
    assert rule is not None and sorted(rule.zones) == ["a", "b", "c"] and 4 in rule.nodes


@pytest.mark.parametrize("hosts", ["aab", "aabb", "aaabbb", "abbb"])
def test_commits_need_both_of_two_hosts(hosts: str) -> None:
    logs = [replace(each, host=host) for each, host in zip(_logs(len(hosts)), hosts, strict=True)]
    request = NodesetRequest(partition=0, leader=NodeId(1), replication=2)
    rule = choose_nodeset(request, logs)
    assert rule is not None
    for host in "ab":
        assert not rule.is_write_quorum([node for node in rule.nodes if hosts[node - 1] == host])
    without_b = [replace(each, is_alive=each.host == "a") for each in logs]
    assert choose_nodeset(request, without_b) is None


def test_members_never_share_a_host_while_enough_hosts_exist() -> None:
    def on_three_hosts(*dead: str) -> list[LogCandidate]:
        hosts = [f"h{n % 3}" for n in range(1, 10)]
        return [
            replace(each, host=h, is_alive=h not in dead)
            for each, h in zip(_logs(9), hosts, strict=True)
        ]

    for logs in (on_three_hosts(), on_three_hosts("h2")):
        assert {node % 3 for node in _nodes(_choose(0, NodeId(1), logs, _ids(4, 7), 2))} == {
            0,
            1,
            2,
        }
    assert _choose(0, NodeId(1), on_three_hosts("h2", "h0"), (), 2) is None


def test_three_copies_on_four_hosts_survive_the_loss_of_one() -> None:
    logs = [replace(each, host=host) for each, host in zip(_logs(6), "abcdab", strict=True)]
    rule = choose_nodeset(NodesetRequest(partition=0, leader=NodeId(1), replication=3), logs)
    assert rule is not None
    assert (len(rule.nodeset), rule.replication) == (4, 3)


@pytest.mark.parametrize("hosts", ["aabb", "aaabbb", "abbb", "aabbcc", "abcdab"])
@pytest.mark.parametrize("replication", [2, 3])
def test_write_quorum_is_a_majority_however_few_hosts_there_are(
    hosts: str, replication: int
) -> None:
    logs = [replace(each, host=host) for each, host in zip(_logs(len(hosts)), hosts, strict=True)]
    request = NodesetRequest(partition=0, leader=NodeId(1), replication=replication)
    rule = choose_nodeset(request, logs)
    assert rule is not None and rule.replication >= replication
    check_nodeset_size(len(rule.nodeset), rule.replication)
