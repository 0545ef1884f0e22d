"""Garbage collection for packs, the data objects that incremental snapshots share.

A pack that is reported as unused can never be used again, so it is safe to delete after any delay.
That guarantee depends on the order of the object store requests in this module (see "Pruning packs"
in DESIGN.md). These functions do blocking I/O.
"""

from collections.abc import Generator
from contextlib import contextmanager

from perdure.core.errors import ObjectStoreRefused
from perdure.node.snapshots.snapshot_files import (
    list_sets,
    list_snapshot_objects,
    read_latest,
    read_manifest,
)
from perdure.node.snapshots.snapshot_format import (
    Manifest,
    decode,
    lsn_of,
    manifest_key,
    pack_key,
    packs_prefix,
    parse_pack_key,
    parse_snapshot_key,
)
from perdure.storage.object_store import ObjectStore


def find_unused_packs(store: ObjectStore, partition: int, fingerprint: str) -> list[str]:
    """Returns the object keys of packs that no current or future snapshot can use.

    Raises:
        PerdureError: A manifest can't be read, so its packs are unknown.
    """
    listed = list(store.list(packs_prefix(partition)))
    latest = read_latest(store, partition, fingerprint) if listed else None
    if latest is None:
        return []
    # Newer packs may belong to an upload that is still going to be published.
    unused = {
        item.key
        for item in listed
        if (origin := parse_pack_key(item.key)) is not None and origin[0] <= latest.newest_lsn
    }

    def keep(manifest: Manifest) -> None:
        unused.difference_update(pack_key(partition, pack.name) for pack in manifest.packs)

    for retained in latest.retained:
        if not unused:
            return []
        with _keeping_older_if_refused(unused, retained.lsn):
            keep(read_manifest(store, partition, retained, fingerprint))
    others = _existing_snapshots(store, partition, fingerprint) if unused else set()
    for lsn, id in sorted(others - {(item.lsn, item.id) for item in latest.retained}):
        key = manifest_key(partition, lsn, id)
        with _keeping_older_if_refused(unused, lsn):
            if (stored := store.get(key)) is not None:
                keep(decode(stored.content, Manifest, key))
    return sorted(unused)


@contextmanager
def _keeping_older_if_refused(unused: set[str], lsn: int) -> Generator[None]:
    """Lets pruning continue safely when a snapshot's manifest can't be decrypted.

    Reading a manifest raises ``ObjectStoreRefused`` if the encryption key is gone. This context
    manager suppresses the error. The snapshot might use any pack up to ``lsn``, so those packs are
    removed from ``unused``.

    Failing instead could block pruning indefinitely, because a snapshot may never be deleted if it
    is pinned or its partition is idle.
    """
    try:
        yield
    except ObjectStoreRefused:
        unused -= {key for key in unused if lsn_of(key) <= lsn}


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
