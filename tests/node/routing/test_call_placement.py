"""Tests on which partition a node runs calls that any partition may run."""

import random
from collections import Counter
from itertools import groupby

import pytest

from perdure.cluster.protocol.failure_detector import FD_REPORT_TICKS
from perdure.core.hashing import SERVICE_BUCKETS, idempotent_service_partition_key
from perdure.core.ids import partition_of
from perdure.node.routing.call_placement import CallPlacement
from perdure.proto.automatic_keys import decode_buckets, make_key

PARTITIONS = 24
ALL, OWN = {*range(PARTITIONS)}, {*range(8)}


class Node:
    """A node that leads some partitions, each of which runs 400 invocations at once."""

    def __init__(self, own: set[int], slots: int = 400) -> None:
        self.placement = CallPlacement(PARTITIONS, lambda partition: partition in own, slots)
        self.second, self.used = 100.0, 0.0

    def choose_partition_key(self, count: int) -> list[int]:
        """Returns the partitions of further calls with evenly distributed buckets."""
        buckets = (number * 197 % SERVICE_BUCKETS for number in range(count))
        keys = (self.placement.choose_partition_key("Greeter", bucket) for bucket in buckets)
        return [partition_of(key, PARTITIONS) for key in keys]

    def run(self, seconds: int, cpu_share: float, others_percent: float = 0.0) -> None:
        for _ in range(seconds):
            self.second, self.used = self.second + 1, self.used + cpu_share
            self.placement.measure(self.second, self.used, others_percent)


def test_calls_go_to_all_partitions_of_this_node() -> None:
    chosen = Counter(Node(OWN).choose_partition_key(20_000))
    assert chosen == dict.fromkeys(OWN, 2_500)


def test_calls_that_follow_each_other_share_a_partition_but_not_all_its_slots() -> None:
    runs = [len([*run]) for _, run in groupby(Node(ALL).choose_partition_key(2_000))]
    assert all(length % 25 == 0 for length in runs)
    assert max(runs) <= 100


def test_calls_for_partitions_with_few_slots_spread_at_once() -> None:
    runs = [len([*run]) for _, run in groupby(Node(ALL, slots=10).choose_partition_key(2_000))]
    assert len(runs) > 1_500


def test_a_node_without_partitions_takes_random_ones() -> None:
    assert {*Node(set()).choose_partition_key(2_000)} == ALL


def test_calls_stay_soon_after_a_node_gets_its_first_partition() -> None:
    own = set[int]()
    node = Node(own)
    node.choose_partition_key(1)
    own.add(5)
    node.run(1, 0.0)
    assert node.choose_partition_key(3) == [5, 5, 5]


def test_the_busier_a_node_is_the_more_calls_spread_over_all() -> None:
    node = Node(OWN)

    def kept() -> float:
        return sum(partition in OWN for partition in node.choose_partition_key(1_600)) / 1_600

    node.run(1, 0.5)
    assert kept() > 0.95
    node.run(5, 0.9)
    assert kept() > 0.95  # the peers may be just as busy, but haven't reported it yet
    node.run(2, 0.9)
    assert 0.6 < kept() < 0.75  # half of them, and a third of the others by chance
    node.run(5, 0.9)
    assert kept() < 0.4
    node.run(20, 0.5)
    assert kept() > 0.95
    node.run(20, 1.0, others_percent=90.0)
    assert kept() > 0.95  # all are busy: passing calls on would only add work
    assert node.placement.busy_percent > 95
    node.run(5, 1.0, others_percent=75.0)
    assert kept() < 0.4


@pytest.mark.parametrize("report_age", range(1, FD_REPORT_TICKS + 2))
@pytest.mark.parametrize("surge_ticks", [2, 8, 30])
def test_surges_that_reach_all_nodes_are_not_forwarded(report_age: int, surge_ticks: int) -> None:
    node = Node(OWN)
    node.run(10, 0.0)
    reports = [0] * report_age  # The peers have the same load as this node.
    for cpu_share in ([1.0] * surge_ticks + [0.0] * surge_ticks) * 3:
        node.run(1, cpu_share, others_percent=reports[-report_age])
        reports.append(node.placement.busy_percent)
        assert {*node.choose_partition_key(64)} <= OWN


@pytest.mark.parametrize(("partitions", "nodes"), [(8, 3), (24, 12), (24, 24), (128, 24)])
def test_all_calls_stay_on_their_node_at_any_cluster_size(partitions: int, nodes: int) -> None:
    for node in range(nodes):
        placement = CallPlacement(partitions, lambda each, node=node: each % nodes == node, 32)
        for number in range(60):
            key = placement.choose_partition_key(
                f"Service{number % 3 == 0}", number * 197 % SERVICE_BUCKETS
            )
            assert partition_of(key, partitions) % nodes == node


def test_calls_leave_a_partition_as_soon_as_another_node_leads_it() -> None:
    own = {3, 7}
    node = Node(own)
    own.remove(node.choose_partition_key(1)[0])
    assert {*node.choose_partition_key(5)} == own


def _keys_after_advice(node: Node, count: int) -> list[int]:
    """Returns the partitions of calls by a client that follows the node's advice."""
    dice, buckets, found = random.Random(1), 0, []
    for _ in range(count):
        key = idempotent_service_partition_key("Greeter", make_key(dice.getrandbits, buckets))
        found.append(partition_of(key, PARTITIONS))
        if advice := node.placement.advise("Greeter", key):
            buckets = decode_buckets(advice)
    return found


def test_generated_keys_stay_on_the_node_after_the_first_miss() -> None:
    found = _keys_after_advice(Node(OWN), 300)
    assert sum(partition not in OWN for partition in found) == 1
    assert {*found} >= OWN


def test_generated_keys_spread_while_the_node_is_busy() -> None:
    node = Node(OWN)
    node.run(10, 0.9)
    assert {*_keys_after_advice(node, 500)} == ALL


def test_generated_keys_are_random_if_the_node_leads_nothing() -> None:
    assert {*_keys_after_advice(Node(set()), 500)} == ALL
