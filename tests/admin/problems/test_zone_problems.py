"""Tests what the status and the metrics report about zones and hosts."""

from collections.abc import Collection, Sequence
from typing import Any

import pytest
from msgspec.structs import replace
from tests.cli.sample_clusters import cluster, disk, node, partition

from perdure.admin.metrics.cluster_metrics import collect_domains
from perdure.admin.problems.cluster_status import ClusterStatus
from perdure.admin.problems.problem_types import Problem, Severity
from perdure.admin.problems.problems import detect_problems, problems
from perdure.cluster.protocol.failure_detector import NodeState
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import (
    MemberState,
    StorageState,
    WorkerState,
    ZoneQuorum,
    mark_lost,
)
from perdure.cluster.protocol.segment_chain import Replicas
from perdure.cluster.protocol.segment_recovery import Wait
from perdure.cluster.protocol.zone_quorum import ZoneQuorumState
from perdure.cluster.transport.interface import Rejection

SIX = "a1 b1 c1 a2 b2 c2"


def spread(
    places: str,
    *,
    voters: Collection[int] = (1, 2, 3),
    log: Sequence[int] = (1, 2, 3),
    tables: Sequence[int] = (1, 2, 3),
    dead: Collection[int] = (),
    state: ZoneQuorumState = ZoneQuorumState.ON,
) -> ClusterStatus:
    """Returns a cluster with nodes at places such as ``a1``, for host 1 in zone a."""
    zones = [at[0].strip("-") for at in places.split()]
    nodes = []
    for number, at in enumerate(places.split(), 1):
        each = node(NodeId(number), NodeState.DEAD if number in dead else NodeState.ALIVE)
        role = MemberState.VOTER if number in voters else MemberState.STANDBY
        value = replace(each.value, zone=zones[number - 1], host=at.strip("-"), metadata=role)
        nodes.append(replace(each, value=value))
    part, is_on = partition(), state is ZoneQuorumState.ON and any(zones)
    segment = replace(
        part.meta.chain[0],
        nodeset=tuple(disk(NodeId(number)) for number in log),
        replication=len(log) // 2 + 1,
        zones=tuple(zones[number - 1] for number in log if is_on),
    )
    meta = replace(part.meta, chain=(segment,), replicas=Replicas(tuple(map(NodeId, tables))))
    replicas = tuple(
        replace(each, node=NodeId(number), role="gone" if number in dead else each.role)
        for each, number in zip(part.replicas, tables, strict=True)
    )
    seen = cluster(*nodes, part=replace(part, meta=meta, replicas=replicas), zone_quorum=state)
    return with_cluster(
        seen, partition_count=24, zone_quorum=ZoneQuorum.ON if is_on else ZoneQuorum.AUTO
    )


def with_cluster(seen: ClusterStatus, **fields: Any) -> ClusterStatus:
    return replace(seen, cluster=replace(seen.cluster, **fields))


def with_nodes(seen: ClusterStatus, numbers: Collection[int], **fields: Any) -> ClusterStatus:
    nodes = (
        replace(each, value=replace(each.value, **fields)) if each.node in numbers else each
        for each in seen.nodes
    )
    return replace(seen, nodes=tuple(nodes))


def find(seen: ClusterStatus, words: str) -> Problem:
    (found,) = [problem for problem in detect_problems(seen) if words in problem.what]
    return found


def raised(seen: ClusterStatus) -> set[tuple[str, ...]]:
    """Returns the labels of the metrics that are 1. A domain that is down has two labels."""
    return {tuple(sample.labels) for sample in collect_domains(seen) if sample.value}


@pytest.mark.parametrize(
    "places", ["-1 -2 -3", "a1 a2 a3", "-1 -1 -1", "a1 b1 c1", SIX, "-1 -2 -3 -1 -2 -3"]
)
def test_plain_or_well_spread_cluster_has_no_problems(places: str) -> None:
    state = ZoneQuorumState.ON if "b" in places else ZoneQuorumState.SINGLE_ZONE
    assert problems(spread(places, state=state)) == []
    assert raised(spread(places, state=state)) == set()


@pytest.mark.parametrize(
    ("seen", "what", "advice", "is_data_loss"),
    [
        (
            spread(SIX, log=(1, 4, 2), state=ZoneQuorumState.DISABLED),
            "losing zone a could lose acknowledged records of partition 0",
            "zone quorum",
            True,
        ),
        (spread(SIX, log=(1, 4, 2, 5)), "losing zone a would stop partition 0", "moves", False),
        (
            spread(f"{SIX} a3", tables=(1, 4, 7)),
            "losing zone a would lose the only copy of the tables of partition 0",
            "moves copies to other zones",
            True,
        ),
        (
            spread(SIX, voters=(1, 2, 4)),
            "losing zone a would lose the metadata quorum",
            "perdure cluster voters --auto",
            False,
        ),
        (
            spread(SIX, voters=(1,)),
            "losing zone a would lose the metadata",
            "voters --auto",
            False,
        ),
        (spread("-1 -1 -2 -2"), "losing host 1 could lose", "on a third host", True),
    ],
)
def test_single_point_of_failure_is_named(
    seen: ClusterStatus, what: str, advice: str, is_data_loss: bool
) -> None:
    found = find(seen, what)
    domain = tuple(what.split()[1:3])
    assert found.severity is Severity.WARNING
    assert advice in found.advice
    assert (*domain, "outage") in raised(seen)
    assert ((*domain, "data_loss") in raised(seen)) is is_data_loss


@pytest.mark.parametrize(("tail_lsn", "is_reported"), [(41, False), (42, True)])
def test_closed_segment_counts_until_tables_elsewhere_have_it(
    tail_lsn: int, is_reported: bool
) -> None:
    seen = spread(SIX)
    (part,) = seen.partitions
    (old,) = spread(SIX, log=(1, 4, 2), state=ZoneQuorumState.READY).partitions[0].meta.chain
    meta = replace(part.meta, chain=(replace(old, tail_lsn=tail_lsn), *part.meta.chain))
    assert bool(problems(replace(seen, partitions=(replace(part, meta=meta),)))) is is_reported


def test_single_copy_is_exempt() -> None:
    seen = spread(SIX, log=(1,), state=ZoneQuorumState.SINGLE_COPY)
    assert problems(with_cluster(seen, replication=1)) == []


def test_cluster_without_zone_quorum_is_told_how_to_opt_in() -> None:
    seen = spread("a1 a2 b1", state=ZoneQuorumState.AWAITS_OPT_IN)
    found = find(seen, "the zone quorum is off")
    assert found.severity is Severity.WARNING
    assert found.advice.endswith("perdure cluster zone-quorum enable")
    assert "acknowledged records" in find(seen, "losing zone a").what


def test_two_zones_have_one_note() -> None:
    (found,) = problems(spread("a1 b1 a2 b2", log=(1, 2, 3, 4)))
    assert found.severity is Severity.NOTE
    assert "losing zone a or zone b would stop it" in found.what
    crowded = spread("a1 b1 a2 b2 a3", log=(1, 2, 3, 4), voters=(1, 3, 5))
    assert "voters --auto" in find(crowded, "losing zone a would stop partition").advice


def test_zone_that_is_down_is_named_before_its_nodes() -> None:
    seen = spread(SIX, dead=(3, 6))
    (first,) = problems(seen)
    assert (first.severity, first.what[:14]) == (Severity.WARNING, "zone c is down")
    assert first.consequences[0].what.startswith("node-3, node-6 are dead")
    assert find(seen, "losing zone a or zone b as well").advice == "start node-3, node-6"
    assert {labels for labels in raised(seen) if len(labels) == 2} == {("zone", "c")}
    assert not any("cluster recover" in problem.advice for problem in problems(seen))


def test_host_that_is_down_is_reported_once() -> None:
    seen = spread("-1 -2 -3 -1 -2 -3", dead=(3, 6), state=ZoneQuorumState.SINGLE_ZONE)
    assert find(seen, "host 3 is down").advice.endswith("nodes replace 3")
    assert not any("is dead" in problem.what for problem in problems(seen))
    assert find(seen, "usable tables").advice == "start node-3, node-6"


@pytest.mark.parametrize("voters", [(1, 2, 3), (1, 2, 4)])
def test_last_of_two_zones_is_told_how_to_continue(voters: tuple[int, ...]) -> None:
    found = problems(spread("a1 b1 a2 b2", log=(1, 2, 3, 4), voters=voters, dead=(2, 4)))
    assert found[0].severity is Severity.CRITICAL
    assert "zone b" in found[0].what
    assert found[0].advice.endswith("perdure cluster recover --lost node-2,node-4")
    assert not any("mark-lost" in problem.advice for problem in found)


@pytest.mark.parametrize(
    ("places", "voters", "own"),
    [(SIX, (1, 2, 3), "zone a"), (SIX, (1, 4, 2), "zone a"), ("-1 -2 -3 -1 -2 -3", (), "host 1")],
)
def test_node_that_is_cut_off_with_its_domain_does_not_advise_mark_lost(
    places: str, voters: tuple[int, ...], own: str
) -> None:
    seen = spread(places, voters=voters, dead=(2, 3, 5, 6))
    waiting = Wait("seal_quorum", (disk(NodeId(2)), disk(NodeId(3))))
    found = problems(replace(seen, partitions=(replace(seen.partitions[0], waiting=waiting),)))
    assert found[0].severity is Severity.CRITICAL
    assert f"either {own} is cut off" in found[0].what
    assert not any("mark-lost" in each.advice or "is dead" in each.what for each in found)


@pytest.mark.parametrize("voters", [(1, 2, 3), (1, 2, 4)])
def test_zone_that_is_refused_is_not_told_to_continue(voters: tuple[int, ...]) -> None:
    seen = spread("a1 b1 a2 b2", log=(1, 2, 3, 4), voters=voters, dead=(2, 4))
    refusal = Rejection("node-2:5123", NodeId(2), "FAB0005", "not a member", 3)
    found = problems(replace(seen, refusals=(refusal,)))
    assert "Connections to node-2 are refused" in found[0].advice
    assert not any("cluster recover" in problem.advice for problem in found)


def test_zone_whose_disks_are_marked_lost_is_no_longer_reported_as_down() -> None:
    seen = spread("a1 b1 c1", dead=(3,))
    lost = replace(seen.nodes[2], value=mark_lost(seen.nodes[2].value))
    found = problems(replace(seen, nodes=(*seen.nodes[:2], lost)))
    assert not any("zone c" in problem.what for problem in found)


def test_last_zone_is_told_how_to_continue_after_the_other_is_marked_lost() -> None:
    seen = spread("a1 a2 b1", dead=(3,))
    lost = replace(seen.nodes[2], value=mark_lost(seen.nodes[2].value))
    found = find(replace(seen, nodes=(*seen.nodes[:2], lost)), "only zone a has usable disks")
    assert found.severity is Severity.CRITICAL
    assert found.advice.endswith("perdure cluster recover --lost node-3")


def test_voters_crowded_by_an_outage_need_the_missing_zone() -> None:
    seen = spread(SIX, voters=(1, 2, 4), dead=(3, 6))
    assert find(seen, "losing zone a would lose the metadata").advice.startswith(
        "start the nodes of zone c"
    )


def test_cluster_that_continues_in_one_zone_is_reported() -> None:
    seen = with_cluster(spread("a1 a2 a3", state=ZoneQuorumState.SINGLE_ZONE), continued_in="a")
    assert find(seen, "running in zone a alone").severity is Severity.WARNING


def test_node_without_a_zone_is_reported() -> None:
    assert "node-4" in find(spread("a1 b1 c1 -1"), "these don't").what


def test_wrong_leader_zones_are_reported() -> None:
    seen = with_nodes(spread(SIX), range(1, 7), leader_zones=("b", "a"))
    assert problems(seen) == []
    (found,) = problems(with_nodes(seen, [5], leader_zones=()))
    assert "'b, a' is in effect, but a different value is set on node-5" in found.what
    (found,) = problems(with_nodes(seen, range(1, 7), leader_zones=("x", "a")))
    assert "skipped: x. The nodes' zones are: a, b, c" in found.what


def test_more_nodes_than_partitions_is_a_note() -> None:
    assert problems(with_cluster(spread(SIX), partition_count=6)) == []
    seen = with_cluster(spread(SIX), partition_count=4)
    (found,) = problems(seen)
    assert found.severity is Severity.NOTE
    assert "at least 2 of the nodes can't lead any" in found.what
    assert problems(with_nodes(seen, range(1, 7), leader_zones=("a",))) == []


@pytest.mark.parametrize(
    ("places", "own"), [("a1 b1 c1 a2 a3 a4", "zone a"), ("-1 -2 -3 -1 -1 -1", "host 1")]
)
def test_largest_domain_may_be_the_one_that_is_cut_off(places: str, own: str) -> None:
    """With etcd, there is no majority of voters to reveal it."""
    found = problems(spread(places, voters=(), dead=(2, 3)))
    assert found[0].severity is Severity.CRITICAL
    assert f"either {own} is cut off" in found[0].what
    assert not any("mark-lost" in each.advice for each in found)


def test_zone_that_only_votes_does_not_count_as_storage() -> None:
    def drain_c(seen: ClusterStatus) -> ClusterStatus:
        return with_nodes(seen, [3], storage=StorageState.DISABLED, worker=WorkerState.DISABLED)

    layout: Any = {"places": "a1 b1 c1 a2 b2 a3", "log": (1, 2, 4, 5), "tables": (1, 2, 4)}
    assert find(drain_c(spread(**layout)), "losing zone a").advice == "add nodes in a third zone"
    found = find(drain_c(spread(**layout, dead=(2, 5))), "Writes are blocked")
    assert (found.severity, found.advice) == (Severity.CRITICAL, "start node-2, node-5")


def test_records_that_were_committed_with_a_lost_disk_depend_on_one_zone() -> None:
    seen = with_nodes(spread(SIX), [3], storage_uuid="ff" * 16)
    assert "moves copies" in find(seen, "losing zone a could lose acknowledged records").advice
    assert {each[1] for each in raised(seen) if "data_loss" in each} == {"a", "b"}


def test_replica_without_tables_is_not_a_copy() -> None:
    seen = spread(SIX)
    (part,) = seen.partitions
    replicas = (part.replicas[0], *(replace(each, role="absent") for each in part.replicas[1:]))
    seen = replace(seen, partitions=(replace(part, replicas=replicas),))
    assert find(seen, "losing zone a would lose the only copy").severity is Severity.WARNING


def test_single_copy_of_tables_is_reported_if_the_log_is_replicated() -> None:
    seen = with_cluster(spread(SIX), partition_replicas=1)
    (part,) = seen.partitions
    seen = replace(seen, partitions=(replace(part, replicas=part.replicas[:1]),))
    assert "cluster copies" in find(seen, "losing zone a would lose the only copy").advice


def test_three_copies_need_three_machines_outside_each_zone() -> None:
    seen = with_cluster(spread("a1 b1 c1 a2 a3", log=(1, 2, 3, 4, 5)), replication=3)
    found = find(seen, "losing zone a would stop")
    assert found.advice == "add machines until there are 3 outside zone a"


def test_spare_log_servers_are_counted_by_the_rule_of_the_segment() -> None:
    five = spread("a1 b1 a2 b2 b3", log=(1, 2, 3, 4), dead=(4,))
    assert five.cluster.replication == 2
    assert "only 3 nodes" in find(five, "new records are stored on only").what
    four = spread("a1 b1 a2 b2", log=(1, 2, 3, 4), dead=(4,))
    assert not any("new records are stored on only" in problem.what for problem in problems(four))
