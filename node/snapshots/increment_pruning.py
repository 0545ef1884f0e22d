"""Finds and deletes the increments that no restore can use.

Functions that access the store do blocking I/O and are idempotent.
"""

from collections.abc import Iterable, Mapping, Sequence

from perdure.node.snapshots.generations import OwnGeneration
from perdure.node.snapshots.increment_format import LOG_PREFIX, parse_increment_key
from perdure.node.snapshots.listings import add_sets, select_keys
from perdure.node.snapshots.retention import (
    Listing,
    OldIncrements,
    find_unreachable,
    plan_deletions,
)
from perdure.node.snapshots.snapshot_format import ChainPosition, SnapshotSet
from perdure.storage.object_store import ListedObject, ObjectStore

# How many increments are deleted after each check for a later generation.
INCREMENTS_DELETED_MAX = 32


def list_increments(store: ObjectStore) -> list[ChainPosition]:
    """Lists the increments of all chains, oldest first. The listing may be stale."""
    return sorted(filter(None, (parse_increment_key(each.key) for each in store.list(LOG_PREFIX))))


def find_old_increments(
    store: ObjectStore, stored: Sequence[ListedObject], recent: Sequence[SnapshotSet], kept: int
) -> tuple[list[str], bool]:
    """Returns the keys in ``stored`` that follow no recent set, and whether the listing was stale.

    This process must have saved the first set in ``recent``, which is the newest.
    """
    sweep = OldIncrements(oldest=recent[-1].name, last_saved=recent[0].name, kept=kept)
    listing = Listing(objects=stored, sets=recent)
    if not plan_deletions(listing, sweep).keys:
        return [], False
    listing = add_sets(store, recent[0].fingerprint, listing)
    return select_keys(listing, sweep), sweep.last_saved in listing.unlisted


def has_erased_data(
    positions: Iterable[ChainPosition], sets: Iterable[SnapshotSet], lsns: Mapping[int, int]
) -> bool:
    """Returns False if every increment follows a set that was taken after an erasure.

    ``lsns`` maps each partition to the LSN before which data was erased.
    """
    clean = (s for s in sets if all(m.snapshot.lsn >= lsns.get(m.partition, 0) for m in s.members))
    return bool(find_unreachable(positions, clean))


def delete_increments(store: ObjectStore, keys: list[str]) -> None:
    """Deletes increments, and removes them from ``keys`` so that a retry skips them."""
    while keys:
        target = store
        if isinstance(store, OwnGeneration):
            store.check_newest()
            target = store.open()
        for key in keys[:INCREMENTS_DELETED_MAX]:
            target.delete(key)
            del keys[0]
