"""The keys of a service in order, from rows in memory and on disk."""

import random
from contextlib import closing
from pathlib import Path

import pytest
from tests.simulation.harness.environment.disk import SimDisk
from tests.simulation.harness.environment.ports import SimStore, SimTables
from tests.support.sorted_runs import directory_of

from perdure.core.ids import make_invocation_id
from perdure.engine.commands.apply_version import SORTED_RUNS
from perdure.engine.tables.invocations import Target, target_key
from perdure.engine.tables.keys import after_prefix, key_range, object_group, split_object_group
from perdure.engine.tables.objects import StateEntry
from perdure.engine.tables.partition_store import PartitionStore
from perdure.storage import lmdb_draining
from perdure.storage.lmdb_store import LmdbStore

KEYS = ["", "a", "a/b", "ab", "b\0c", "z" * 400]


@pytest.mark.parametrize("flushed", range(4))
def test_keys_are_found_in_order_whatever_was_flushed(flushed: int) -> None:
    tables = SimTables(SimDisk(random.Random(1)), map_bytes=1 << 20)
    store = PartitionStore(SimStore(tables), b"F" * 16, 0)

    def flush() -> None:
        store.applied_lsn += 1
        flush = store.freeze()
        flush.run()
        store.finish(flush)

    for number, key in enumerate(KEYS):
        group = object_group("Cart", key)
        if number % 2:
            store.state.put(group, b"x", StateEntry(b"x", b"1"))
        else:
            target = Target("Cart", "add", key, 1)
            store.targets.put(target_key(target, number, make_invocation_id(1, number)), 0)
        if number == flushed:
            flush()
    store.state.put(object_group("Cart2", "a"), b"x", StateEntry(b"x", b"1"))
    store.state.put(object_group("Cart", "gone"), b"x", StateEntry(b"x", b"1"))
    if flushed == 3:
        flush()
    store.state.clear(object_group("Cart", "gone"))

    def found(prefix: str) -> list[str]:
        lower, upper = key_range("Cart", prefix)
        keys: list[str] = []
        while (group := store.next_object(lower, upper)) is not None:
            name = split_object_group(group)
            keys.append(name[1] if name is not None else "z" * 400)
            lower = after_prefix(group)
        return keys

    assert found("") == KEYS
    assert found("a") == ["a", "a/b", "ab"]
    assert found("z" * 300) == ["z" * 400]
    assert found("c") == []


def test_key_range_includes_matching_objects_for_any_length_of_service_name():
    for length in range(200, 260):
        lower, upper = key_range("S" * length, "ab")
        for key in ("ab", "abc", "ab" * 100):
            assert lower <= object_group("S" * length, key) < upper, (length, key)


def test_objects_are_found_past_deletions_in_sorted_runs(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(lmdb_draining, "WEIGHT_PER_LEAF_PAGE", 10_000)
    kept_counts = {"all kept": 50, "newest kept": 1, "none kept": 0, "some kept": 45, "zero": 0}
    with closing(PartitionStore(LmdbStore(tmp_path), b"F" * 16, 0)) as store:
        store.apply_version = SORTED_RUNS
        expired = []
        for key, count in kept_counts.items():
            target = Target("Cart", "add", key, 1)
            calls = [target_key(target, each, make_invocation_id(1, each)) for each in range(50)]
            for call in calls:
                store.targets.put(call, 0)
            expired += calls[: 50 - count]
        store.flush_inline()
        for call in expired:
            store.targets.delete(call)
        store.flush_inline()
        assert directory_of(store.kv_store).runs

        found, (lower, upper) = [], key_range("Cart", "")
        while (group := store.next_object(lower, upper)) is not None:
            found.append(split_object_group(group)[1])
            lower = after_prefix(group)
    assert found == [key for key, count in kept_counts.items() if count]
