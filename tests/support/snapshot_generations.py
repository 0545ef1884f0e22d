"""Successive clusters that share a snapshot destination, each restored from an earlier one."""

from perdure.node.snapshots.destination.generations import (
    OwnGeneration,
    read_generations,
    start_generation,
)
from perdure.node.snapshots.formats.snapshot_files import (
    SnapshotOwner,
    claim_prefix,
    put_manifest,
    put_set,
)
from perdure.node.snapshots.formats.snapshot_format import Manifest, SetMember, SnapshotSet
from perdure.storage.object_store import ObjectStore

FIRST, SECOND, THIRD = (
    SnapshotOwner(fingerprint=digit * 32, cluster="shop", partition_count=2, software="1")
    for digit in "123"
)


def save_set(store: ObjectStore, owner: SnapshotOwner, lsn: int) -> SnapshotSet:
    """Saves a set with one empty snapshot, whose time is its LSN."""
    claim_prefix(store, owner)
    manifest = Manifest(
        fingerprint=owner.fingerprint,
        id="a",
        cluster=owner.cluster,
        partition=0,
        partition_count=owner.partition_count,
        lsn=lsn,
        epoch=1,
        created_ms=lsn,
        software="1",
        tables_format=1,
        size=0,
        chunks=(),
    )
    document = SnapshotSet(
        fingerprint=owner.fingerprint,
        id=owner.fingerprint[:16],
        cluster=owner.cluster,
        created_ms=lsn,
        software="1",
        members=(SetMember(0, put_manifest(store, manifest)),),
        registry=b"",
        registers={},
    )
    put_set(store, document)
    return document


def restored(
    destination: ObjectStore, owner: SnapshotOwner, source: SnapshotSet, now_ms: int = 0
) -> OwnGeneration:
    start_generation(destination, owner, read_generations(destination)[0], source, now_ms)
    return OwnGeneration(destination, owner)
