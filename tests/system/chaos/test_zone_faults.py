"""The check that copies are spread over zones, which ``make chaos`` runs after each zone fault."""

from tests.system.chaos.zone_faults import find_misplaced


def _status(nodes, nodeset, tables, coming=()):
    replicas = [{"node": name, "is_coming": name in coming} for name in tables]
    return {
        "nodes": [{"name": name, "zone": name[0]} for name in nodes],
        "partitions": [{"partition": 0, "nodeset": nodeset, "replicas": replicas}],
    }


def test_copies_must_be_in_all_three_zones() -> None:
    nodes, spread, crowded = ["a1", "a2", "b1", "c1"], ["a1", "b1", "c1"], ["a1", "a2", "b1"]
    assert find_misplaced(_status(nodes, spread, spread), spread) == []
    assert find_misplaced(_status(nodes, crowded, spread), spread) == [f"log 0 on {crowded}"]
    assert find_misplaced(_status(nodes, spread, crowded), spread) == [f"tables 0 on {crowded}"]
    assert find_misplaced(_status(nodes, spread, spread), crowded) == [f"the metadata on {crowded}"]


def test_tables_that_are_still_being_copied_do_not_count() -> None:
    nodes, three = ["a1", "a2", "b1", "b2"], ["a1", "a2", "b1"]
    assert find_misplaced(_status(nodes, nodes, three), three) == []
    assert find_misplaced(_status(nodes, nodes, three, ["b1"]), three) == [
        f"tables 0 on {three[:2]}"
    ]
