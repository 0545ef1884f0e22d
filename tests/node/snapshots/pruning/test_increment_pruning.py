"""Increments are deleted only if they follow no recent set, and only by the newest generation."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from tests.node.snapshots.sample_destination import Destination, save, upload
from tests.support.snapshot_generations import FIRST, SECOND, restored, save_set
from tests.support.snapshot_tails import CHAIN, LATER_CHAIN

from perdure.core.errors import ObjectStoreUnavailable, SnapshotForeign
from perdure.node.snapshots.destination.generations import OwnGeneration
from perdure.node.snapshots.formats.increment_format import increment_key
from perdure.node.snapshots.formats.snapshot_format import ChainPosition, SetMember, set_key
from perdure.node.snapshots.pruning.increment_pruning import (
    FULL_LISTINGS_MS,
    INCREMENTS_DELETED_MAX,
    PruningCursor,
    delete_increments,
    find_old_increments,
    has_erased_data,
    list_increments,
)
from perdure.node.snapshots.pruning.listings import Doubts


def key(number):
    return increment_key(ChainPosition(CHAIN, number))


def save_at(store, number):
    """Saves a set that is followed by the increment with this number."""
    return save(store, upload(store, number), log=ChainPosition(CHAIN, number))


def find_old(store, recent, kept, doubts=None):
    return find_old_increments(store, list(store.list("log/")), recent, kept, doubts or Doubts())


@pytest.fixture
def store():
    store = Destination()
    for each in ("log/0-notes", key(1), key(2), key(3)):
        store.put(each, b"")
    return store


def test_only_increments_are_listed(store):
    assert list_increments(store) == [ChainPosition(CHAIN, number) for number in (1, 2, 3)]


def test_increments_of_every_recent_set_are_retained(store):
    assert find_old(store, [save_at(store, 3), save_at(store, 2)], kept=1) == ([key(1)], False)


@pytest.mark.parametrize(("kept", "expected"), [(1, [key(1), key(2)]), (2, [key(1)])])
def test_sets_that_were_missed_at_startup_count_as_recent(store, kept, expected):
    save_at(store, 2)
    assert find_old(store, [save_at(store, 3)], kept) == (expected, False)


def test_only_the_writer_of_the_newest_set_deletes_increments(store):
    save_at(store, 3)
    assert find_old(store, [save_at(store, 2)], 1, doubts := Doubts()) == ([], False)
    assert doubts.count == 1


@pytest.mark.parametrize(("oldest", "is_due"), [(1, False), (2, True)])
def test_stale_listing_postpones_whatever_is_due(store, oldest, is_due):
    recent = [save_at(store, 3), save_at(store, oldest)]
    store.unlisted.add(set_key(recent[0].name))
    assert find_old(store, recent, kept=2) == ([], is_due)


@pytest.mark.parametrize(
    ("position", "lsns", "expected"),
    [
        ((CHAIN, 2), {0: 2, 1: 2}, False),
        ((CHAIN, 3), {0: 1}, False),
        ((CHAIN, 2), {0: 2, 1: 3}, True),
        ((CHAIN, 1), {0: 2}, True),
        ((LATER_CHAIN, 2), {0: 2}, True),
    ],
)
def test_increment_is_clean_only_if_it_follows_a_set_from_after_the_erasure(
    store, position, lsns, expected
):
    members = tuple(SetMember(partition, upload(store, 2)) for partition in range(2))
    document = replace(save_at(store, 2), members=members)
    assert has_erased_data([ChainPosition(*position)], [document], lsns) == expected


def test_failed_deletion_is_left_for_the_retry(store):
    def fail():
        raise ObjectStoreUnavailable("timed out")

    keys = [key(1), key(2)]
    store.race(fail, after_requests=1)
    with pytest.raises(ObjectStoreUnavailable):
        delete_increments(store, keys)
    assert keys == [key(2)]
    delete_increments(store, keys)
    assert list_increments(store) == [ChainPosition(CHAIN, 3)]


def test_deletion_stops_within_one_batch_of_a_takeover(store):
    source, own = save_set(store, FIRST, 10), OwnGeneration(store, FIRST)
    keys = [key(number) for number in range(INCREMENTS_DELETED_MAX + 1)]
    for each in keys:
        own.put(each, b"")
    store.race(lambda: restored(store, SECOND, source), after_requests=2)
    with pytest.raises(SnapshotForeign):
        delete_increments(own, keys)
    assert list_increments(store) == [ChainPosition(CHAIN, INCREMENTS_DELETED_MAX)]


def test_cursor_waits_for_late_writes_and_never_passes_a_stored_increment(store):
    store.put(key(100), b"")
    now, expected = 0, [key(number) for number in (1, 2, 3, 100)]
    cursor = PruningCursor(SimpleNamespace(monotonic=lambda: now))
    for _ in range(2):
        now += FULL_LISTINGS_MS // 1000 - 1
        cursor.advance(store.list("log/"))
        assert cursor.after == ""
        now += 1
        cursor.advance(store.list("log/"))
        cursor.advance([])
        assert [each.key for each in store.list("log/", cursor.after)] == expected
        cursor.rewind()
