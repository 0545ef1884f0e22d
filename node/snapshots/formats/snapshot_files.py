"""Blocking operations that write, read, list and restore snapshots in an object store.

``policy.py`` orders these operations and resolves conflicts with other nodes. Every read is
verified. For that purpose, each document contains the cluster's fingerprint (invariant I-23 in
``DESIGN.md``) and a checksum for each referenced object.
"""

import threading
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec
import zstandard

from perdure.core.errors import SnapshotDamaged, SnapshotForeign
from perdure.core.failpoint import failpoint
from perdure.core.invariant import invariant
from perdure.core.limits import (
    SNAPSHOT_CHUNK_BYTES_MAX,
    SNAPSHOT_CHUNK_BYTES_MIN,
    SNAPSHOT_CHUNKS_TARGET,
)
from perdure.core.structured_logging import logger
from perdure.engine.commands.apply_version import PACKED_ROWS
from perdure.engine.tables.meta import STORE_FORMAT_OLDEST, STORE_FORMAT_VERSION, Meta
from perdure.node.snapshots.formats.row_chunks import unpack_chunks
from perdure.node.snapshots.formats.snapshot_format import (
    BLOCK_PACKS_FORMAT,
    CLUSTER_KEY,
    PIN_KINDS,
    SETS_PREFIX,
    Chunk,
    ClusterDocument,
    Latest,
    Manifest,
    Retained,
    SnapshotSet,
    check_owner,
    chunk_key,
    decode,
    encode,
    latest_key,
    lsn_of,
    manifest_key,
    pack_key,
    packs_prefix,
    parse_pack_key,
    parse_set_key,
    pin_key,
    set_key,
    sha256,
    snapshot_prefix,
    snapshots_prefix,
)
from perdure.node.snapshots.formats.table_backup import ImagePart, TableImage, install_tables
from perdure.storage.object_store import ABSENT, ConditionFailed, ListedObject, ObjectStore

log = logger("snapshots")

_COMPRESSION_LEVEL = 1
_COMPRESSORS: dict[str, Callable[[bytes, int], bytes]] = {
    "zlib": zlib.compress,
    "zstd": zstandard.compress,
}
_SAVED_SHARE_MIN = 0.1
# Chunks are uploaded concurrently but compressed one at a time, so that a snapshot uses at most one
# CPU core.
_compressing = threading.Lock()


class SnapshotOwner(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster that a snapshot belongs to."""

    # The cluster's fingerprint, as 32 hex digits.
    fingerprint: str
    cluster: str
    partition_count: int
    software: str


# --- Writing --------------------------------------------------------------------------------------


def claim_prefix(store: ObjectStore, owner: SnapshotOwner) -> None:
    """Marks the store's key prefix as owned by this cluster. This is idempotent.

    Raises:
        SnapshotForeign: The prefix belongs to another cluster.
    """
    document = ClusterDocument(fingerprint=owner.fingerprint, name=owner.cluster)
    stored = store.get(CLUSTER_KEY)
    if stored is None:
        try:
            store.put(CLUSTER_KEY, encode(document), ABSENT)
            return
        except ConditionFailed:
            stored = store.get(CLUSTER_KEY)
            if stored is None:
                raise SnapshotDamaged(f"{CLUSTER_KEY} exists and can't be read") from None
    check_owner(
        decode(stored.content, ClusterDocument, CLUSTER_KEY), owner.fingerprint, CLUSTER_KEY
    )


def chunk_ranges(size: int) -> list[tuple[int, int]]:
    """Splits a file of ``size`` bytes into upload chunks, returned as (offset, length) pairs."""
    length = max(SNAPSHOT_CHUNK_BYTES_MIN, -(-size // SNAPSHOT_CHUNKS_TARGET))
    length = min(length, SNAPSHOT_CHUNK_BYTES_MAX)
    return [(start, min(length, size - start)) for start in range(0, size, length)]


def put_chunk(
    store: ObjectStore, key: str, image: TableImage, chunk_range: tuple[int, int]
) -> Chunk:
    """Uploads one chunk of a partition's table file, and returns the chunk's manifest entry.

    ``chunk_range`` is the chunk's offset and length within ``image``.
    """
    offset, size = chunk_range
    content = image.read(size, offset)
    invariant(len(content) == size, "an image doesn't shrink", key=key, read=len(content))
    return put_data(store, key, content)


def put_data(store: ObjectStore, key: str, content: bytes, encoding: str = "zlib") -> Chunk:
    """Uploads a file chunk or a pack.

    The content is compressed if that saves at least 10%. Returns a manifest entry with the original
    size, stored size and checksum.
    """
    size = len(content)
    with _compressing:
        stored = _COMPRESSORS[encoding](content, _COMPRESSION_LEVEL)
        if len(stored) > size * (1 - _SAVED_SHARE_MIN):
            stored, encoding = content, "none"
        checksum = sha256(stored)
    store.put(key, stored)
    failpoint("snapshot.chunk.written")
    return Chunk(size, len(stored), checksum, encoding)


def make_manifest(
    image: TableImage, chunks: tuple[Chunk, ...], owner: SnapshotOwner, id: str, now_ms: int
) -> Manifest:
    """Builds the manifest for a snapshot of the tables in ``image``.

    ``chunks`` lists the uploaded pieces of the table file. It is empty for an incremental snapshot,
    in which case the caller adds the packs.
    """
    meta = image.meta
    invariant(
        meta.fingerprint.hex() == owner.fingerprint,
        "tables are of the cluster they are taken in",
        tables=meta.fingerprint.hex(),
        cluster=owner.fingerprint,
    )
    return Manifest(
        fingerprint=owner.fingerprint,
        id=id,
        cluster=owner.cluster,
        partition=meta.partition,
        partition_count=owner.partition_count,
        lsn=meta.applied_lsn,
        epoch=meta.applied_epoch,
        created_ms=now_ms,
        software=owner.software,
        tables_format=meta.format,
        size=image.size,
        chunks=chunks,
        apply_version=meta.apply_version,
    )


def put_manifest(store: ObjectStore, manifest: Manifest) -> Retained:
    """Completes a snapshot by writing its manifest.

    The manifest is read back for verification. Returns the snapshot's entry for the ``latest.json``
    index.

    Raises:
        SnapshotDamaged: The store returned different content.
    """
    key = manifest_key(manifest.partition, manifest.lsn, manifest.id)
    content = encode(manifest)
    with suppress(ConditionFailed):  # written by an earlier attempt; checked below
        store.put(key, content, ABSENT)
    failpoint("snapshot.manifest.written")
    stored = store.get(key)
    if stored is None or stored.content != content:
        raise SnapshotDamaged(f"{key} differs from what was written")
    return retained_of(manifest, content)


def retained_of(manifest: Manifest, content: bytes) -> Retained:
    """Builds the entry that lists a snapshot in the ``latest.json`` index.

    ``content`` is the encoded manifest, whose checksum is recorded in the entry.
    """
    return Retained(
        id=manifest.id,
        lsn=manifest.lsn,
        epoch=manifest.epoch,
        created_ms=manifest.created_ms,
        size=sum(chunk.stored_size for chunk in manifest.chunks)
        + sum(pack.stored.stored_size for pack in manifest.packs),
        manifest_sha256=sha256(content),
        apply_version=manifest.apply_version,
    )


def put_set(store: ObjectStore, document: SnapshotSet) -> None:
    """Saves the description of a snapshot set. An existing description is never overwritten."""
    with suppress(ConditionFailed):
        store.put(set_key(document.name), encode(document), ABSENT)


def delete_snapshot(store: ObjectStore, partition: int, lsn: int, id: str) -> None:
    """Deletes a snapshot's manifest and file chunks.

    Packs are kept, because other snapshots may share them (see ``pack_pruning.py``).
    """
    # Delete the manifest first, so that a partly deleted snapshot never looks complete.
    store.delete(manifest_key(partition, lsn, id))
    failpoint("snapshot.manifest.deleted")
    for item in list(store.list(snapshot_prefix(partition, lsn, id))):
        store.delete(item.key)


def delete_upload(store: ObjectStore, partition: int, lsn: int, id: str) -> None:
    """Deletes an abandoned upload, including its packs.

    The snapshot must be one that was never published and never will be.
    """
    delete_snapshot(store, partition, lsn, id)
    for item in list(store.list(packs_prefix(partition))):
        if parse_pack_key(item.key) == (lsn, id):
            store.delete(item.key)


# --- Reading --------------------------------------------------------------------------------------


def read_owner(store: ObjectStore) -> ClusterDocument | None:
    """Reads the store's owner from the ``cluster.json`` document.

    Returns None if no cluster has claimed the store yet.
    """
    stored = store.get(CLUSTER_KEY)
    return decode(stored.content, ClusterDocument, CLUSTER_KEY) if stored is not None else None


def decode_latest(content: bytes, partition: int, fingerprint: str) -> Latest:
    """Decodes and validates ``latest.json``, the index of a partition's published snapshots.

    Raises:
        SnapshotDamaged, SnapshotForeign: The document is invalid, or belongs to another cluster.
    """
    key = latest_key(partition)
    latest = decode(content, Latest, key)
    check_owner(latest, fingerprint, key)
    lsns = [item.lsn for item in latest.retained]
    if latest.partition != partition or lsns != sorted(lsns, reverse=True):
        raise SnapshotDamaged(f"{key} is inconsistent")
    return latest


def read_latest(store: ObjectStore, partition: int, fingerprint: str) -> Latest | None:
    """Returns the published snapshots of a partition, or None if there are none."""
    stored = store.get(latest_key(partition))
    return None if stored is None else decode_latest(stored.content, partition, fingerprint)


def read_manifest(
    store: ObjectStore, partition: int, retained: Retained, fingerprint: str
) -> Manifest:
    """Reads and verifies a snapshot's manifest.

    Raises:
        SnapshotDamaged, SnapshotForeign: The manifest is missing, invalid, or belongs to another
            snapshot.
    """
    key = manifest_key(partition, retained.lsn, retained.id)
    stored = store.get(key)
    if stored is None:
        raise SnapshotDamaged(f"{key} is missing, although latest.json or a set lists it")
    if sha256(stored.content) != retained.manifest_sha256:
        raise SnapshotDamaged(f"{key} doesn't match the checksum of the published snapshot")
    manifest = decode(stored.content, Manifest, key)
    check_owner(manifest, fingerprint, key)
    claimed = (manifest.partition, manifest.lsn, manifest.id)
    if claimed != (partition, retained.lsn, retained.id):
        raise SnapshotForeign(f"{key} is the manifest of another snapshot")
    if not manifest.packs and manifest.size != sum(chunk.size for chunk in manifest.chunks):
        raise SnapshotDamaged(f"{key} is inconsistent")
    return manifest


def get_chunk(store: ObjectStore, manifest: Manifest, number: int) -> bytes:
    """Downloads, verifies and decompresses one chunk of a snapshot.

    Raises:
        SnapshotDamaged: The chunk is missing or has changed.
    """
    key = chunk_key(manifest.partition, manifest.lsn, manifest.id, number)
    return _get_data(store, key, manifest.chunks[number])


def _get_data(store: ObjectStore, key: str, chunk: Chunk) -> bytes:
    stored = store.get(key)
    if stored is None:
        raise SnapshotDamaged(f"{key} is missing")
    if len(stored.content) != chunk.stored_size or sha256(stored.content) != chunk.sha256:
        raise SnapshotDamaged(f"{key} doesn't match the checksum in its manifest")
    content = stored.content
    try:
        if chunk.encoding == "zlib":
            decoder = zlib.decompressobj()
            content = decoder.decompress(content, chunk.size)
        elif chunk.encoding == "zstd":
            # The size in the frame's header isn't trusted. One more byte reveals any excess.
            content = zstandard.ZstdDecompressor().stream_reader(content).read(chunk.size + 1)
        elif chunk.encoding != "none":
            raise SnapshotForeign(
                f"{key} has the unknown encoding {chunk.encoding}: use the release that wrote it"
            )
    except (zlib.error, zstandard.ZstdError) as error:
        raise SnapshotDamaged(f"{key} can't be decompressed: {error}") from error
    if len(content) != chunk.size:
        raise SnapshotDamaged(f"{key} doesn't match the size in its manifest")
    return content


def get_image(
    store: ObjectStore, manifest: Manifest, *, checks_rows: bool = False
) -> Iterator[ImagePart]:
    """Downloads and verifies a snapshot's data, one object at a time.

    A full snapshot (format 1) yields consecutive pieces of the table file as bytes. An incremental
    snapshot yields a list of chunks for each pack. See ``unpack_chunks`` for ``checks_rows``.
    """
    for number in range(len(manifest.chunks)):
        yield get_chunk(store, manifest, number)
    has_blocks = manifest.format >= BLOCK_PACKS_FORMAT
    for pack in manifest.packs:
        key = pack_key(manifest.partition, pack.name)
        content = _get_data(store, key, pack.stored)
        yield unpack_chunks(pack, content, has_blocks=has_blocks, checks_rows=checks_rows)


def install_snapshot(
    store: ObjectStore, partition: int, retained: Retained, fingerprint: str, folder: Path
) -> Meta:
    """Durably writes a snapshot's tables to ``folder``, and returns their metadata.

    The folder must not exist yet.

    Raises:
        SnapshotDamaged, SnapshotForeign: The snapshot is unusable. The folder isn't created.
    """
    manifest = read_usable_manifest(store, partition, retained, fingerprint)
    return install_tables(
        get_image(store, manifest),
        folder,
        lambda meta: check_tables(manifest, meta),
        may_pack=manifest.apply_version >= PACKED_ROWS,
    )


def read_usable_manifest(
    store: ObjectStore, partition: int, retained: Retained, fingerprint: str
) -> Manifest:
    """Reads a snapshot's manifest, and checks that this release supports the table format.

    Raises:
        SnapshotDamaged, SnapshotForeign: The manifest or the tables can't be used.
    """
    manifest = read_manifest(store, partition, retained, fingerprint)
    if not STORE_FORMAT_OLDEST <= manifest.tables_format <= STORE_FORMAT_VERSION:
        raise SnapshotForeign(
            f"the snapshot of partition {partition} has tables of format "
            f"{manifest.tables_format}, but this release reads {STORE_FORMAT_OLDEST} to "
            f"{STORE_FORMAT_VERSION}: use the release that took it ({manifest.software})"
        )
    return manifest


def check_tables(manifest: Manifest, meta: Meta) -> None:
    """Checks that the tables' metadata matches the manifest.

    Raises:
        SnapshotDamaged: The cluster, partition, LSN or epoch differs.
    """
    actual = (meta.fingerprint.hex(), meta.partition, meta.applied_lsn, meta.applied_epoch)
    expected = (manifest.fingerprint, manifest.partition, manifest.lsn, manifest.epoch)
    if actual != expected:
        raise SnapshotDamaged(
            f"the tables belong to partition {meta.partition} at LSN {meta.applied_lsn}, epoch "
            f"{meta.applied_epoch}, but the manifest says partition {manifest.partition} at LSN "
            f"{manifest.lsn}, epoch {manifest.epoch}"
        )


# --- Sets -----------------------------------------------------------------------------------------


def read_set(store: ObjectStore, name: str, fingerprint: str) -> SnapshotSet | None:
    """Returns the named snapshot set, or None if it doesn't exist.

    Raises:
        SnapshotDamaged, SnapshotForeign: The set can't be read.
    """
    # A pin stands in for the set's own document, which a node of release 0.6.0 may have deleted.
    damage: SnapshotDamaged | None = None
    for key in (set_key(name), *(pin_key(name, kind) for kind in PIN_KINDS)):
        try:
            if (stored := store.get(key)) is not None:
                document = decode(stored.content, SnapshotSet, key)
                check_owner(document, fingerprint, key)
                return document
        except SnapshotDamaged as error:
            damage = damage or error
    if damage is not None:
        raise damage
    return None


def list_set_names(store: ObjectStore) -> set[str]:
    """Returns the names of the store's snapshot sets. The listing may be stale."""
    return {name for item in store.list(SETS_PREFIX) if (name := parse_set_key(item.key))}


def list_sets(store: ObjectStore, fingerprint: str) -> Iterator[SnapshotSet]:
    """Yields the store's snapshot sets, newest first. Damaged sets are logged and skipped.

    A recently saved set may be missing, because an object store's listings can be stale.
    """
    for name in sorted(list_set_names(store), reverse=True):
        try:
            document = read_set(store, name, fingerprint)
        except SnapshotDamaged as error:
            log.error("snapshots.set.damaged", set=name, reason=str(error))
            continue
        if document is not None:
            yield document


def list_snapshot_objects(store: ObjectStore, partition: int) -> list[ListedObject]:
    """Lists a partition's manifests and file chunks, including those left by failed uploads.

    Packs aren't included.
    """
    return list(store.list(snapshots_prefix(partition)))


def has_objects_before(store: ObjectStore, partition: int, lsn: int) -> bool:
    """Returns whether the partition has any snapshot object or pack older than ``lsn``."""
    prefixes = (snapshots_prefix(partition), packs_prefix(partition))
    return any(lsn_of(item.key) < lsn for each in prefixes for item in store.list(each))
