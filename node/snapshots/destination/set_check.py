"""Checks that a restore would find a set and all its objects, without downloading the tables.

A set depends on objects that were uploaded long before it, so successful writes prove little.
Listings may be stale: an object counts as missing only after a read has confirmed it. Everything
here does blocking I/O.
"""

from collections.abc import Mapping

from perdure.core.errors import ObjectStoreRefused, SnapshotDamaged
from perdure.node.snapshots.destination.generations import OwnGeneration, read_generations
from perdure.node.snapshots.formats.increment_format import increment_key
from perdure.node.snapshots.formats.log_tail import list_increments_from
from perdure.node.snapshots.formats.snapshot_files import read_manifest, read_owner, read_set
from perdure.node.snapshots.formats.snapshot_format import (
    CLUSTER_KEY,
    ChainPosition,
    SetMember,
    SnapshotSet,
    check_owner,
    chunk_key,
    pack_key,
    packs_prefix,
    set_key,
    snapshot_prefix,
)
from perdure.storage.object_store import ObjectStore


def check_reachable(store: ObjectStore, document: SnapshotSet) -> None:
    """Checks the documents that lead a restore from the destination's root to a set.

    Raises:
        SnapshotDamaged: One of them is missing or unreadable.
        SnapshotForeign: The destination now belongs to another cluster.
    """
    if (owner := read_owner(store)) is None:
        raise SnapshotDamaged(f"{CLUSTER_KEY} is missing")
    check_owner(owner, document.fingerprint, CLUSTER_KEY)
    # The first generation is at the root, so no other document leads to it.
    if (
        isinstance(store, OwnGeneration)
        and (own := store.find()).number > 1
        and own not in read_generations(store.destination)
    ):
        raise SnapshotDamaged(f"generations/ no longer leads to generation {own.number}")
    if read_set(store, document.name, document.fingerprint) is None:
        raise SnapshotDamaged(f"{set_key(document.name)} is missing")


def check_member(store: ObjectStore, member: SetMember, fingerprint: str) -> None:
    """Checks a snapshot's manifest, and that the objects in it exist.

    Raises:
        SnapshotDamaged: The manifest is unreadable, or an object is missing, truncated or archived.
    """
    partition, lsn, id = member.partition, member.snapshot.lsn, member.snapshot.id
    try:
        manifest = read_manifest(store, partition, member.snapshot, fingerprint)
    except ObjectStoreRefused as error:  # Its key was removed, which a new snapshot also fixes.
        raise SnapshotDamaged(error.message) from error
    if manifest.packs:
        sizes = {pack_key(partition, p.name): p.stored.stored_size for p in manifest.packs}
        _check_sizes(store, packs_prefix(partition), sizes)
    else:
        chunks = enumerate(manifest.chunks)
        sizes = {chunk_key(partition, lsn, id, n): chunk.stored_size for n, chunk in chunks}
        _check_sizes(store, snapshot_prefix(partition, lsn, id), sizes)


def is_intact(store: ObjectStore, document: SnapshotSet) -> bool:
    """Returns whether all of a set's snapshots pass ``check_member``."""
    try:
        for member in document.members:
            check_member(store, member, document.fingerprint)
    except SnapshotDamaged:
        return False
    return True


def check_increments(store: ObjectStore, start: ChainPosition, end: int) -> None:
    """Checks that a chain's increments exist, from ``start`` to just before the number ``end``.

    Raises:
        SnapshotDamaged: An increment is missing.
    """
    if expected := {ChainPosition(start.chain, number) for number in range(start.number, end)}:
        for position in sorted(expected.difference(list_increments_from(store, start))):
            if store.get(key := increment_key(position)) is None:
                raise SnapshotDamaged(f"{key} is missing")


def _check_sizes(store: ObjectStore, prefix: str, sizes: Mapping[str, int]) -> None:
    listed = {item.key: item for item in store.list(prefix)}
    for key, size in sizes.items():
        item = listed.get(key)
        if item is not None and item.is_archived:
            raise SnapshotDamaged(f"{key} is archived: check the bucket's lifecycle rules")
        if item is None or item.size < size:  # An encrypted object is slightly larger.
            if (stored := store.get(key)) is None:
                raise SnapshotDamaged(f"{key} is missing")
            if len(stored.content) < size:
                raise SnapshotDamaged(f"{key} is truncated")
