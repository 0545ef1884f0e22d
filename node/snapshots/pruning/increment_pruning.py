"""Finds and deletes the increments that no restore can use.

Functions that access the store do blocking I/O and are idempotent.
"""

from collections.abc import Iterable, Mapping, Sequence

from perdure.core.clock import Clock
from perdure.node.snapshots.destination.generations import OwnGeneration
from perdure.node.snapshots.formats.increment_format import LOG_PREFIX, parse_increment_key
from perdure.node.snapshots.formats.snapshot_format import ChainPosition, SnapshotSet
from perdure.node.snapshots.pruning.listings import Doubts, add_sets, select_keys
from perdure.node.snapshots.pruning.retention import (
    Listing,
    OldIncrements,
    find_unreachable,
    plan_deletions,
)
from perdure.storage.object_store import ListedObject, ObjectStore

# How many increments are deleted after each check for a later generation.
INCREMENTS_DELETED_MAX = 32
# How long pruning keeps listing all increments, to find writes that arrive after their timeout.
FULL_LISTINGS_MS = 3_600_000


class PruningCursor:
    """Where pruning starts to list increments, in order to skip a bucket's delete markers.

    The cursor moves to the oldest increment of each listing, so it never passes one that was kept.
    """

    def __init__(self, clock: Clock) -> None:
        # Only later keys are listed.
        self.after = ""
        self._clock = clock
        self.rewind()

    def advance(self, listed: Iterable[ListedObject]) -> None:
        """Skips everything before a listing's increments, unless the cursor was just rewound."""
        keys = [each.key for each in listed if parse_increment_key(each.key)]
        if keys and self._clock.monotonic() >= self._held_until:
            self.after = min(keys)[:-1]  # This sorts just before the key.

    def rewind(self) -> None:
        """Returns to the beginning, and stays there for ``FULL_LISTINGS_MS``."""
        self.after = ""
        self._held_until = self._clock.monotonic() + FULL_LISTINGS_MS / 1000


def list_increments(store: ObjectStore) -> list[ChainPosition]:
    """Lists the increments of all chains, oldest first. The listing may be stale."""
    return sorted(filter(None, (parse_increment_key(each.key) for each in store.list(LOG_PREFIX))))


def find_old_increments(
    store: ObjectStore,
    stored: Sequence[ListedObject],
    recent: Sequence[SnapshotSet],
    kept: int,
    doubts: Doubts,
) -> tuple[list[str], bool]:
    """Returns the keys in ``stored`` that follow no recent set, and whether the listing was stale.

    This node must have saved the first set in ``recent``, which is the newest.
    """
    sweep = OldIncrements(oldest=recent[-1].name, last_saved=recent[0].name, kept=kept)
    listing = Listing(objects=stored, sets=recent)
    if not plan_deletions(listing, sweep).keys:
        return [], False
    listing = add_sets(store, recent[0].fingerprint, listing)
    return select_keys(listing, sweep, doubts), sweep.last_saved in listing.unlisted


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
