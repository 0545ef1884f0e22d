"""Garbage collection for packs, the data objects that incremental snapshots share.

A pack that is reported as unused can never be used again, so it is safe to delete after any delay.
That guarantee depends on the order of the object store requests in this module (see "Pruning packs"
in DESIGN.md). These functions do blocking I/O.
"""

from perdure.core.errors import ObjectStoreRefused
from perdure.node.snapshots.formats.snapshot_files import (
    list_sets,
    list_snapshot_objects,
    read_latest,
    read_manifest,
)
from perdure.node.snapshots.formats.snapshot_format import (
    Manifest,
    decode,
    manifest_key,
    packs_prefix,
    parse_snapshot_key,
)
from perdure.node.snapshots.pruning.listings import Doubts, packs_of, select_keys
from perdure.node.snapshots.pruning.retention import Listing, UnusedPacks, plan_deletions
from perdure.storage.object_store import ObjectStore


def find_unused_packs(
    store: ObjectStore, partition: int, fingerprint: str, doubts: Doubts | None = None
) -> list[str]:
    """Returns the object keys of packs that no current or future snapshot can use.

    Raises:
        PerdureError: A manifest can't be read, so its packs are unknown.
    """
    listed = list(store.list(packs_prefix(partition)))
    latest = read_latest(store, partition, fingerprint) if listed else None
    if latest is None:
        return []
    packs: dict[str, frozenset[str] | None] = {}
    for retained in latest.retained:
        key = manifest_key(partition, retained.lsn, retained.id)
        try:
            packs[key] = packs_of(read_manifest(store, partition, retained, fingerprint))
        except ObjectStoreRefused:  # Its key is gone, which must not block pruning forever.
            packs[key] = None
        listing = Listing(objects=listed, latest=latest, packs=packs)
        if not plan_deletions(listing, UnusedPacks()).keys:  # More manifests can't change that.
            return select_keys(listing, UnusedPacks(), doubts)
    others = _existing_snapshots(store, partition, fingerprint)
    for lsn, id in sorted(others - {(item.lsn, item.id) for item in latest.retained}):
        key = manifest_key(partition, lsn, id)
        try:
            if (stored := store.get(key)) is not None:
                packs[key] = packs_of(decode(stored.content, Manifest, key))
        except ObjectStoreRefused:
            packs[key] = None
    return select_keys(Listing(objects=listed, latest=latest, packs=packs), UnusedPacks(), doubts)


def _existing_snapshots(
    store: ObjectStore, partition: int, fingerprint: str
) -> set[tuple[int, str]]:
    """Returns ``(LSN, ID)`` for each of a partition's snapshots, published or not.

    A snapshot is included if any of its objects are in the store, or if a snapshot set lists it.
    """
    parsed = (parse_snapshot_key(item.key) for item in list_snapshot_objects(store, partition))
    snapshots = {snapshot for snapshot in parsed if snapshot is not None}
    return snapshots | {
        (member.snapshot.lsn, member.snapshot.id)
        for document in list_sets(store, fingerprint)
        for member in document.members
        if member.partition == partition
    }
