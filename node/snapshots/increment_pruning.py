"""Finds and deletes the increments that no restore can use.

Functions that access the store do blocking I/O and are idempotent.
"""

from collections.abc import Iterable, Mapping

from perdure.node.snapshots.generations import OwnGeneration
from perdure.node.snapshots.increment_format import LOG_PREFIX, increment_key, parse_increment_key
from perdure.node.snapshots.snapshot_format import ChainPosition, SnapshotSet
from perdure.storage.object_store import ObjectStore

# How many increments are deleted after each check for a later generation.
INCREMENTS_DELETED_MAX = 32


def list_increments(store: ObjectStore) -> list[ChainPosition]:
    """Lists the increments of all chains, oldest first. The listing may be stale."""
    return sorted(filter(None, (parse_increment_key(each.key) for each in store.list(LOG_PREFIX))))


def find_unreachable(
    positions: Iterable[ChainPosition], sets: Iterable[SnapshotSet]
) -> list[ChainPosition]:
    """Returns the increments that follow none of the sets."""
    starts = [document.log for document in sets if document.log is not None]
    return [
        position
        for position in positions
        if not any(start.chain == position.chain and start <= position for start in starts)
    ]


def has_erased_data(
    positions: Iterable[ChainPosition], sets: Iterable[SnapshotSet], lsns: Mapping[int, int]
) -> bool:
    """Returns False if every increment follows a set that was taken after an erasure.

    ``lsns`` maps each partition to the LSN before which data was erased.
    """
    clean = (s for s in sets if all(m.snapshot.lsn >= lsns.get(m.partition, 0) for m in s.members))
    return bool(find_unreachable(positions, clean))


def delete_increments(store: ObjectStore, positions: list[ChainPosition]) -> None:
    """Deletes increments, and removes them from ``positions`` so that a retry skips them."""
    while positions:
        target = store
        if isinstance(store, OwnGeneration):
            store.check_newest()
            target = store.open()
        for position in positions[:INCREMENTS_DELETED_MAX]:
            target.delete(increment_key(position))
            del positions[0]
