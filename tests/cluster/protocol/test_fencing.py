"""Two nodes compare their removals, and agree on which of them stops."""

import pytest
from msgspec.structs import replace

from perdure.cluster.protocol.fencing import Removals, Verdict, addresses_to_ask, judge
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import Addresses, NodeMeta
from perdure.cluster.protocol.zone_quorum import give_up

_DAY_MS = 86_400_000


def _removals(node: int, removed: dict[int, int], cluster: str = "c") -> Removals:
    return Removals(cluster, NodeId(node), f"n{node}", {NodeId(n): t for n, t in removed.items()})


@pytest.mark.parametrize(
    ("first", "second", "verdicts"),
    [
        ({}, {}, (Verdict.NOTHING, Verdict.NOTHING)),
        ({3: 5}, {4: 5}, (Verdict.NOTHING, Verdict.NOTHING)),
        ({2: 0}, {}, (Verdict.OTHER_FENCED, Verdict.FENCED)),
        ({2: 5}, {1: 6}, (Verdict.WON_FORK, Verdict.LOST_FORK)),
        ({2: 5}, {1: 5}, (Verdict.LOST_FORK, Verdict.LOST_FORK)),
    ],
)
def test_both_nodes_reach_matching_verdicts(
    first: dict[int, int], second: dict[int, int], verdicts: tuple[Verdict, Verdict]
) -> None:
    one, two = _removals(1, first), _removals(2, second)
    assert (judge(one, two), judge(two, one)) == verdicts


def test_another_cluster_fences_nobody() -> None:
    assert judge(_removals(1, {}), _removals(2, {1: 5}, cluster="other")) is Verdict.NOTHING


def test_silent_members_and_recently_given_up_nodes_are_asked() -> None:
    def node(address: str) -> NodeMeta:
        return NodeMeta(address, 1, 1, "00" * 16, Addresses(fabric=address))

    now_ms = 100 * _DAY_MS
    values = [
        node("me"),
        node("connected"),
        node("silent"),
        replace(node("drained"), is_removed=True),
        give_up(node("given-up"), now_ms - _DAY_MS),
        give_up(node("long-ago"), now_ms - 31 * _DAY_MS),
        give_up(node("connected"), now_ms),
    ]
    nodes = {NodeId(number): value for number, value in enumerate(values, 1)}
    assert addresses_to_ask(nodes, {NodeId(1), NodeId(2)}, now_ms) == ["given-up", "silent"]


def test_node_that_reaches_itself_is_not_fenced() -> None:
    assert judge(_removals(1, {1: 5}), _removals(1, {1: 5})) is Verdict.NOTHING


@pytest.mark.parametrize(
    ("address", "removed_at_ms", "now_ms", "asked"),
    [
        ("a", 1, 30 * _DAY_MS, ["a"]),
        ("a", 1, 30 * _DAY_MS + 1, []),
        ("a", 0, 1, []),  # a planned removal
        ("", 1, 1, []),
    ],
)
def test_node_removed_by_force_is_asked_for_thirty_days(
    address, removed_at_ms, now_ms, asked
) -> None:
    node = NodeMeta(
        "n2", 1, 1, "", Addresses(address), is_removed=True, removed_at_ms=removed_at_ms
    )
    assert addresses_to_ask({NodeId(2): node}, {NodeId(1)}, now_ms) == asked
