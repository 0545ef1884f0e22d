"""Builds snapshot sets with real tables, and finds them, without running a node."""

from pathlib import Path

from msgspec import msgpack

from perdure.access.register import Access
from perdure.cluster.metadata.register_store import Versioned
from perdure.engine.tables.partition_store import PartitionStore, TableId
from perdure.node.snapshots.formats import snapshot_files
from perdure.node.snapshots.formats.saved_registers import LEFT_OUT, registers_to_save
from perdure.node.snapshots.formats.snapshot_files import SnapshotOwner
from perdure.node.snapshots.formats.snapshot_format import SetMember, SnapshotSet, chunk_key
from perdure.node.snapshots.formats.table_backup import LmdbTableBackup
from perdure.node.snapshots.restore.restore import find_backup
from perdure.storage.lmdb_store import LmdbStore
from perdure.storage.object_store import DirectoryStore, ObjectStore

FINGERPRINT = "0f" * 16
PARTITIONS = 3
OWNER = SnapshotOwner(
    fingerprint=FINGERPRINT, cluster="shop", partition_count=PARTITIONS, software="1"
)

REGISTERS = {
    key.removesuffix("/") + "/n1" * key.endswith("/"): Versioned(3, f"value of {key}".encode())
    for key in (*LEFT_OUT, "schema", "access", "access-used/", "ui/views", "of a later release")
} | {"access": Versioned(3, msgpack.encode(Access()))}
OTHER = b"\xff"
OTHER_TABLES = [table for table in TableId if table not in (TableId.META, TableId.SEQUENCES)]


def add_member(
    store: DirectoryStore, folder: Path, partition: int, rows: int, *, is_empty: bool = False
) -> SetMember:
    """Stores a snapshot of a partition with ``rows`` rows, applied by as many records.

    The rows mean nothing to the engine. Use ``is_empty`` if it has to read the tables.
    """
    env = LmdbStore(folder)
    tables = PartitionStore(env, bytes.fromhex(FINGERPRINT), partition)
    for number in range(0 if is_empty else rows):
        tables.sequences.put(b"%d" % number, partition)
    tables.applied_lsn = rows
    tables.applied_epoch = 5
    flush = tables.freeze()
    flush.run()
    tables.finish(flush)
    if not is_empty:
        env.commit([], [], [(bytes([table]) + OTHER, b"%d" % table) for table in OTHER_TABLES])
    image = LmdbTableBackup(env, folder.with_name("scratch")).copy()
    id = f"{partition:032x}"
    chunks = tuple(
        snapshot_files.put_chunk(store, chunk_key(partition, rows, id, number), image, place)
        for number, place in enumerate(snapshot_files.chunk_ranges(image.size))
    )
    manifest = snapshot_files.make_manifest(image, chunks, OWNER, id, 1)
    image.discard()
    tables.close()
    return SetMember(partition, snapshot_files.put_manifest(store, manifest))


def make_set(members: list[SetMember], created_ms: int = 7) -> SnapshotSet:
    registry, registers = registers_to_save(REGISTERS)
    return SnapshotSet(
        fingerprint=FINGERPRINT,
        id="ab",
        cluster="shop",
        created_ms=created_ms,
        software="1",
        members=tuple(members),
        registry=registry,
        registers=registers,
    )


def find_set(destination: ObjectStore, name: str | None) -> SnapshotSet:
    """Returns the set that a restore would choose: the named one, or else the newest."""
    return find_backup(destination, name).document
