"""A node notices when the store loses objects, and uploads them again."""

import asyncio

import pytest
from msgspec.structs import replace
from tests.node.snapshots.scheduler_harness import SchedulerHarness, play
from tests.simulation.harness.environment.object_store import BucketFaults
from tests.support.snapshot_sets import find_set

from perdure.core.errors import SnapshotDamaged, SnapshotForeign
from perdure.core.task_set import cancel_and_wait
from perdure.node.snapshots.destination.generations import (
    OwnGeneration,
    read_generations,
    start_generation,
)
from perdure.node.snapshots.destination.set_check import check_increments
from perdure.node.snapshots.formats.snapshot_files import SnapshotOwner, claim_prefix
from perdure.node.snapshots.policy import SnapshotPolicy
from perdure.node.snapshots.restore.restore import verify_set
from perdure.storage.object_store import DirectoryStore


def lose(node: SchedulerHarness, part: str) -> None:
    for key in [key for key in node.bucket.objects if part in key]:
        del node.bucket.objects[key]


def assert_repaired(node: SchedulerHarness) -> None:
    assert find_set(node.store, None) == node.scheduler.sets[0]
    verify_set(node.store, node.scheduler.sets[0], lambda _: None)
    assert (node.scheduler.statistics().failures, node.scheduler.problem) == (1, None)


async def start(node: SchedulerHarness) -> None:
    node.has_backup = True
    await node.open(SnapshotPolicy(interval_ms=10_000, records=None))
    await asyncio.sleep(1)
    await node.take_changed(2)


@pytest.mark.parametrize("part", ["", "cluster.json", "manifest.json", "p/1/packs/", "p/0/"])
def test_requested_set_replaces_lost_objects_of_idle_partitions(part: str) -> None:
    async def body(node: SchedulerHarness) -> None:
        await start(node)
        lose(node, part)
        await node.scheduler.create()
        assert_repaired(node)

    play(body)


def test_only_intact_set_is_not_retired() -> None:
    async def body(node: SchedulerHarness) -> None:
        await start(node)
        newest, older = node.scheduler.sets
        lose(node, next(m.snapshot.id for m in newest.members if m not in older.members))
        await node.scheduler.create()
        verify_set(node.store, find_set(node.store, older.name), lambda _: None)

    play(body)


def test_truncated_packs_are_replaced() -> None:
    async def body(node: SchedulerHarness) -> None:
        await start(node)
        for key in node.pack_keys():
            node.store.put(key, b"")
        await node.scheduler.create()
        assert_repaired(node)

    play(body)


def test_archived_packs_are_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(node: SchedulerHarness) -> None:
        await start(node)
        archived, list_objects = set(node.pack_keys()), type(node.store).list

        def list_with_archived(*args):
            return (replace(item, is_archived=item.key in archived) for item in list_objects(*args))

        monkeypatch.setattr(type(node.store), "list", list_with_archived)
        await node.scheduler.create()
        for key in archived:  # The new set must not need them.
            node.store.delete(key)
        assert_repaired(node)

    play(body)


@pytest.mark.parametrize("part", ["", "sets/", "packs/"])
def test_idle_node_repairs_its_backup_within_an_interval(part: str) -> None:
    async def body(node: SchedulerHarness) -> None:
        await start(node)
        task = asyncio.ensure_future(node.scheduler.run())
        await asyncio.sleep(2)
        lose(node, part)
        await asyncio.sleep(11)
        assert_repaired(node)
        await cancel_and_wait(task)

    play(body)


def test_failed_repair_is_reported_and_saves_no_set() -> None:
    async def body(node: SchedulerHarness) -> None:
        await start(node)
        before = find_set(node.store, None)
        node.bucket.on_change = lambda _: lose(node, "packs/")
        with pytest.raises(SnapshotDamaged):
            await node.take_changed()
        assert "is missing" in node.scheduler.problem
        assert not node.backup.is_restorable(0, 1)
        assert find_set(node.store, None) == before

    play(body)


def test_stale_listings_are_not_mistaken_for_a_loss() -> None:
    async def body(node: SchedulerHarness) -> None:
        await start(node)
        node.store.faults = BucketFaults(stale_listing=1)
        await node.take_changed(5)
        assert node.scheduler.statistics().failures == 0

    play(body)


def test_lost_increment_is_found() -> None:
    async def body(node: SchedulerHarness) -> None:
        await start(node)
        await node.backup.finish(10)
        first = node.scheduler.sets[0].log
        check_increments(node.store, first, first.number + 1)
        lose(node, first.chain)
        with pytest.raises(SnapshotDamaged, match="is missing"):
            check_increments(node.store, first, first.number + 1)

    play(body)


@pytest.mark.parametrize("is_claimed", [False, True])
def test_generations_are_rewritten_unless_a_stranger_came_first(tmp_path, is_claimed) -> None:
    store = DirectoryStore(tmp_path)
    first, *later, stranger = (
        SnapshotOwner(fingerprint=digit * 32, cluster="c", partition_count=1, software="test")
        for digit in "1234"
    )
    claim_prefix(store, first)
    for owner in later:
        start_generation(store, owner, read_generations(store)[0], None, 1)
    own, before = OwnGeneration(store, later[-1]), read_generations(store)
    own.find()
    for item in list(store.list("")):
        store.delete(item.key)
    if is_claimed:
        claim_prefix(store, stranger)
        with pytest.raises(SnapshotForeign):
            own.rewrite_lineage()
        assert len(read_generations(store)) == 1
    else:
        own.rewrite_lineage()
        assert read_generations(store) == before
