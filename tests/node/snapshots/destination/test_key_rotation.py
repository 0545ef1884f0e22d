"""After a key rotation, only the snapshots that were taken with the old key still need it."""

import random

import pytest
from tests.node.snapshots.scheduler_harness import SchedulerHarness, play
from tests.simulation.harness.environment.object_store import SimBucket, SimObjectStore
from tests.simulation.harness.environment.ports import SimEntropy

from perdure.core.errors import ObjectStoreRefused
from perdure.node.snapshots.destination.key_rotation import INDEX, find_needed_keys
from perdure.node.snapshots.formats.snapshot_files import list_sets
from perdure.node.snapshots.formats.snapshot_format import SnapshotSet, pack_key, pack_name
from perdure.node.snapshots.pruning.pack_pruning import find_unused_packs
from perdure.node.snapshots.restore.restore import verify_set
from perdure.storage.encrypted_store import SealedStore
from perdure.storage.object_store import ObjectStore

OLD, NEW = b"o" * 32, b"n" * 32


def sealed(store: ObjectStore, *keys: bytes) -> SealedStore:
    return SealedStore(store, keys, SimEntropy(random.Random(1)))


def needs(harness: SchedulerHarness, key: bytes, *known: bytes) -> list[str]:
    needed = find_needed_keys(sealed(harness.store, *(known or (NEW, OLD))))
    return needed.get(sealed(harness.store, key).key_id, [])


async def start_with_old_key(harness: SchedulerHarness) -> SnapshotSet:
    await harness.open()
    harness.reopen(keys=[OLD])
    await harness.work()
    return await harness.take_changed(2)


def test_new_key_alone_restores_once_nothing_needs_the_old_one() -> None:
    async def body(harness: SchedulerHarness) -> None:
        old = await start_with_old_key(harness)
        assert INDEX in needs(harness, OLD)
        assert INDEX in needs(harness, OLD, NEW)
        harness.reopen(keys=[NEW, OLD])
        await harness.take_changed()
        assert needs(harness, OLD) == needs(harness, OLD, NEW) == [f"set {old.name}"]
        await harness.take_changed()
        assert not needs(harness, OLD)

        harness.reopen(keys=[NEW])
        await harness.take_changed()
        store = sealed(harness.store, NEW)
        for document in list_sets(store, old.fingerprint):
            verify_set(store, document, lambda _: None)

    play(body)


def test_key_that_is_removed_too_early_affects_only_its_own_sets() -> None:
    async def body(harness: SchedulerHarness) -> None:
        pinned = await start_with_old_key(harness)
        await harness.scheduler.pins.pin(pinned.name)
        await harness.reopen(keys=[NEW, OLD])._prepare()

        harness.reopen(keys=[NEW])
        newest, store = await harness.take_changed(3), sealed(harness.store, NEW)
        verify_set(store, newest, lambda _: None)
        assert needs(harness, OLD, NEW) == [f"set {pinned.name}"]
        with pytest.raises(ObjectStoreRefused, match=sealed(store, OLD).key_id):
            verify_set(store, pinned, lambda _: None)

        store.put(stray := pack_key(0, pack_name(newest.members[0].snapshot.lsn, "x", 0)), b"")
        assert find_unused_packs(store, 0, newest.fingerprint) == [stray]
        verify_set(sealed(harness.store, NEW, OLD), pinned, lambda _: None)

    play(body)


def test_only_objects_with_another_known_key_are_reencrypted() -> None:
    inner = SimObjectStore(SimBucket(), random.Random(1))
    for name, keys in {"plain": (), "old": (OLD,), "new": (NEW,), "other": (b"x" * 32,)}.items():
        sealed(inner, *keys).put(name, b"text")
    store = sealed(inner, NEW, OLD)
    names = ("plain", "old", "new", "other", "absent")
    assert [name for name in names if store.reencrypt(name)] == ["old"]
    stored = sealed(inner, NEW).get("old")
    assert stored is not None
    assert stored.content == b"text"
