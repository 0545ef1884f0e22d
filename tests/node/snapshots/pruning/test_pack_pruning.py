"""A pack is reported as unused only if no current or future snapshot can need it."""

import pytest
from tests.node.snapshots.sample_destination import (
    FINGERPRINT,
    Destination,
    manifest,
    pack,
    publish,
    save,
    upload,
)

from perdure.core.errors import ObjectStoreRefused, ObjectStoreUnavailable, SnapshotDamaged
from perdure.node.snapshots.formats.snapshot_format import latest_key
from perdure.node.snapshots.pruning.listings import Doubts
from perdure.node.snapshots.pruning.pack_pruning import find_unused_packs


@pytest.fixture
def store():
    """The snapshot at LSN 5 is published. Only the packs remain of those at LSNs 1 and 4."""
    store = Destination()
    for lsn in (1, 4):
        store.put(pack(lsn), b"rows")
    publish(store, upload(store, 5))
    return store


def unused(store, doubts=None):
    return find_unused_packs(store, 0, FINGERPRINT, doubts)


def test_packs_of_an_upload_in_progress_are_retained(store):
    store.put(pack(6), b"rows")
    assert unused(store) == [pack(1), pack(4)]


def test_nothing_is_unused_before_the_first_publication(store):
    store.delete(latest_key(0))
    assert unused(store) == []


@pytest.mark.parametrize("source", ["listing", "latest.json", "set"])
def test_one_mention_of_a_snapshot_retains_its_packs(store, source):
    snapshot = upload(store, 2, reuses=(1,))
    if source != "listing":
        store.unlisted.add(manifest(2))
    if source == "latest.json":
        publish(store, upload(store, 6), snapshot)
    if source == "set":
        save(store, snapshot)
    assert unused(store) == [pack(4)]


def test_deleted_snapshots_and_unrelated_objects_retain_nothing(store):
    save(store, upload(store, 2, reuses=(1,)))
    store.delete(manifest(2))
    store.put("p/0/s/notes", b"")
    assert unused(store) == [pack(1), pack(2), pack(4)]


def test_missing_published_manifest_stops_pruning(store):
    store.delete(manifest(5))
    with pytest.raises(SnapshotDamaged):
        unused(store)


@pytest.mark.parametrize("lsn", [2, 5], ids=["unpublished", "published"])
def test_damaged_or_unreachable_manifest_stops_pruning(store, lsn):
    store.put(manifest(lsn), b"?")
    with pytest.raises(SnapshotDamaged):
        unused(store)
    store.errors[manifest(lsn)] = ObjectStoreUnavailable("timed out")
    with pytest.raises(ObjectStoreUnavailable):
        unused(store)


@pytest.mark.parametrize(("lsn", "expected"), [(2, [pack(4)]), (5, [])])
def test_manifest_with_a_retired_key_retains_every_pack_up_to_its_lsn(store, lsn, expected):
    upload(store, 2)
    store.errors[manifest(lsn)] = ObjectStoreRefused("unknown key")
    assert unused(store, doubts := Doubts()) == expected
    assert doubts.count == 1


@pytest.mark.parametrize("requests", range(6))
def test_snapshot_that_is_published_during_pruning_keeps_its_packs(store, requests):
    store.put(pack(6), b"rows")
    store.race(lambda: publish(store, upload(store, 6, reuses=(5,))), after_requests=requests)
    assert unused(store) == [pack(1), pack(4)]
