"""Calls between handlers run beside their caller, until many invocations run there."""

from collections import Counter

from perdure.core.ids import PartitionId, partition_of
from perdure.node.routing.child_placement import ChildPlacement

PARTITIONS = 24
OWN = PartitionId(5)


class Scene:
    """A partition with 400 slots, so that a hundred invocations are a crowd."""

    def __init__(self, partition_count: int = PARTITIONS) -> None:
        self.load = 1, 1  # the caller
        self.count = partition_count
        self.placement = ChildPlacement(OWN, partition_count, 400, lambda: self.load)

    def choose_partition_key(self, count: int) -> Counter[int]:
        """Returns how many of some calls each partition gets."""
        keys = [
            self.placement.choose_partition_key("Mail", bucket % 512) for bucket in range(count)
        ]
        return Counter(partition_of(key, self.count) for key in keys)


def test_calls_run_beside_their_caller() -> None:
    scene = Scene()
    for begun in range(1, 1_000):
        scene.load = 2, begun
        assert scene.choose_partition_key(1) == {OWN: 1}


def test_calls_spread_over_ids_of_the_service() -> None:
    placement = Scene().placement
    assert len({placement.choose_partition_key("Mail", bucket) for bucket in range(90)}) > 10


def test_many_calls_at_once_spread_over_partitions() -> None:
    found = Scene().choose_partition_key(2_000)
    assert 100 <= found[OWN] < 250
    assert len(found) == PARTITIONS


def test_calls_of_a_busy_partition_spread() -> None:
    scene = Scene()
    scene.load = 101, 7
    assert len(scene.choose_partition_key(500)) == PARTITIONS
    scene.load = 3, 8
    assert scene.choose_partition_key(50) == {OWN: 50}


def test_service_may_have_no_id_in_a_small_partition() -> None:
    scene = Scene(partition_count=4096)
    assert sum(scene.choose_partition_key(50).values()) == 50
