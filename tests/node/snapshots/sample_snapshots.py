"""Fills the tables of one partition, and uploads a snapshot of them."""

from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.snapshots.formats import snapshot_files
from perdure.node.snapshots.formats.snapshot_files import SnapshotOwner
from perdure.node.snapshots.formats.snapshot_format import Retained, chunk_key
from perdure.node.snapshots.formats.table_backup import LmdbTableBackup
from perdure.storage.lmdb_store import LmdbStore
from perdure.storage.object_store import DirectoryStore

FINGERPRINT = "0f" * 16
OWNER = SnapshotOwner(fingerprint=FINGERPRINT, cluster="c", partition_count=4, software="1")


def fill(kv_store: LmdbStore, rows: int) -> PartitionStore:
    """Returns tables with some flushed rows."""
    store = PartitionStore(kv_store, bytes.fromhex(FINGERPRINT), 2)
    for number in range(rows):
        store.sequences.put(b"%08d" % number, number)
        store.applied_lsn += 1
    flush = store.freeze()
    flush.run()
    store.finish(flush)
    return store


def take(store: DirectoryStore, backup: LmdbTableBackup, id: str = "a" * 32) -> Retained:
    """Uploads a complete snapshot, like the repository does."""
    image = backup.copy()
    chunks = tuple(
        snapshot_files.put_chunk(
            store, chunk_key(image.meta.partition, image.meta.applied_lsn, id, number), image, part
        )
        for number, part in enumerate(snapshot_files.chunk_ranges(image.size))
    )
    manifest = snapshot_files.make_manifest(image, chunks, OWNER, id, 1_000)
    image.discard()
    return snapshot_files.put_manifest(store, manifest)
