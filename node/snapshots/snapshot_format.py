"""Documents and keys of snapshots in the object store.

```
cluster.json                                which cluster owns this prefix; written once
p/<partition>/latest.json                   published snapshots; changed by compare-and-set
p/<partition>/s/<lsn>-<id>/manifest.json    describes a snapshot; written once, last
p/<partition>/s/<lsn>-<id>/data.<k>         format 1: chunks of a snapshot's file; written once
p/<partition>/packs/<lsn>-<id>.<k>          format 2: rows that snapshots share; written once
sets/<time>-<id>.json                       one snapshot of each partition, of the same moment
sets/0-pin-<time>-<id>.<kind>.json          a copy of that document, which pins the set
```

Documents are JSON. Unknown fields are ignored, so that fields can be added. Numbers in keys have
leading zeros, so keys sort by number.
"""

import hashlib
import sys
from collections.abc import Sequence
from typing import Literal, TypeVar

import msgspec

from perdure.core.errors import SnapshotDamaged, SnapshotForeign

SNAPSHOT_FORMAT_VERSION = 2
"""Only the manifests of incremental snapshots have this format. Other documents have format 1."""
CLUSTER_KEY = "cluster.json"
SETS_PREFIX = "sets/"
PINS_PREFIX = "sets/0-pin-"
"""Release 0.6.0 takes pins for sets. This prefix sorts first, so they count as the oldest."""

PinKind = Literal["manual", "upgrade"]
PIN_KINDS: tuple[PinKind, ...] = ("manual", "upgrade")

D = TypeVar("D", bound="Document")


class Document(msgspec.Struct, frozen=True, kw_only=True):
    """Fields of all documents. ``fingerprint`` of the cluster: 32 hex digits (I-23)."""

    format: int = 1
    fingerprint: str


class ClusterDocument(Document, frozen=True, kw_only=True):
    """Names the cluster that owns the prefix."""

    name: str


class Chunk(msgspec.Struct, frozen=True):
    """An object with data: a part of the file with a partition's tables, or a pack.

    ``sha256`` and ``stored_size`` are those of the stored object. ``encoding`` is ``zlib`` or
    ``none``.
    """

    size: int
    stored_size: int
    sha256: str
    encoding: str


class Pack(msgspec.Struct, frozen=True):
    """An object with row chunks, and those of them that a snapshot uses (``row_chunks.py``).

    ``digests``: of the used chunks, concatenated. ``used_size``: their uncompressed size.
    """

    name: str
    stored: Chunk
    used_size: int
    digests: bytes


class Manifest(Document, frozen=True, kw_only=True):
    """Describes a snapshot: the tables of a partition with all records up to ``lsn`` applied.

    ``tables_format`` is the format of the rows. ``size`` is the size of the file with the tables.
    In format 1, that file consists of all ``chunks`` in order. In format 2, the rows are in
    ``packs``, split at an average of ``row_chunk_bytes``. ``key_id`` identifies the key that
    encrypts all these packs, and is empty without encryption.
    """

    id: str
    cluster: str
    partition: int
    partition_count: int
    lsn: int
    epoch: int
    created_ms: int
    software: str
    tables_format: int
    size: int
    chunks: tuple[Chunk, ...]
    packs: tuple[Pack, ...] = ()
    row_chunk_bytes: int = 0
    key_id: str = ""
    apply_version: int = 0


class Retained(msgspec.Struct, frozen=True):
    """A snapshot as listed in ``latest.json``. ``size``: stored bytes of its chunks or packs.

    ``apply_version``: of its tables, or 0 if a release before 0.7.0 has written the document.
    """

    id: str
    lsn: int
    epoch: int
    created_ms: int
    size: int
    manifest_sha256: str
    apply_version: int = 0


class Latest(Document, frozen=True, kw_only=True):
    """The published snapshots of a partition, newest first. ``version`` grows by one."""

    partition: int
    version: int
    retained: tuple[Retained, ...]

    @property
    def newest_lsn(self) -> int:
        return self.retained[0].lsn if self.retained else 0

    @property
    def archived_lsn(self) -> int:
        """LSN of the oldest listed snapshot: every listed one contains the records up to it."""
        return self.retained[-1].lsn if self.retained else 0


class SetMember(msgspec.Struct, frozen=True):
    """The snapshot of one partition in a set."""

    partition: int
    snapshot: Retained


class SnapshotSet(Document, frozen=True, kw_only=True):
    """Snapshots of all partitions at one moment, and registers: a complete backup.

    ``registers``: all others that a new cluster gets (``saved_registers.py``). None: an earlier
    release has taken the set. ``was_pinned``: it has had its automatic pin, and gets no other.
    """

    id: str
    cluster: str
    created_ms: int
    software: str
    members: tuple[SetMember, ...]
    registry: bytes
    registers: dict[str, bytes] | None = None
    was_pinned: bool = False

    @property
    def name(self) -> str:
        """The name that operators use for the set."""
        return f"{self.created_ms:015d}-{self.id}"


class Pin(SnapshotSet, frozen=True, kw_only=True):
    """A copy of a set's document that keeps the set until ``expires_ms``, or indefinitely.

    ``oldest_lsns``: by partition, the lowest LSN for which an object of the set was uploaded.
    """

    kind: PinKind
    expires_ms: int | None
    oldest_lsns: tuple[int, ...]


def pin_of(pins: Sequence[Pin], name: str) -> Pin | None:
    """Returns the pin that keeps a set the longest, if it has any."""
    own = (pin for pin in pins if pin.name == name)
    return min(own, key=lambda pin: pin.kind != "manual", default=None)


def encode(document: Document) -> bytes:
    """Returns a document in its stored form."""
    return msgspec.json.format(msgspec.json.encode(document), indent=2)


def decode(content: bytes, kind: type[D], key: str) -> D:
    """Decodes a document. ``key`` is for error messages.

    Raises:
        SnapshotForeign: a later release wrote the document.
        SnapshotDamaged: the document can't be read.
    """
    try:
        version = msgspec.json.decode(content, type=Document).format
        if version <= SNAPSHOT_FORMAT_VERSION:
            return msgspec.json.decode(content, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise SnapshotDamaged(f"{key} can't be read: {error}") from error
    raise SnapshotForeign(
        f"{key} has format {version}, but this release reads up to {SNAPSHOT_FORMAT_VERSION}: use "
        "the release that wrote it, or a later one"
    )


def check_owner(document: Document, fingerprint: str, key: str) -> None:
    """Checks that a document belongs to this cluster (I-23).

    Raises:
        SnapshotForeign: it doesn't. The message has both fingerprints.
    """
    if document.fingerprint != fingerprint:
        raise SnapshotForeign(
            f"{key} belongs to the cluster with fingerprint {document.fingerprint}, but this "
            f"cluster has {fingerprint}: use a separate destination for each cluster"
        )


def sha256(content: bytes) -> str:
    """Returns a checksum in the form that documents use."""
    return hashlib.sha256(content).hexdigest()


# --- Keys -----------------------------------------------------------------------------------------


def latest_key(partition: int) -> str:
    """Returns the key of a partition's ``latest.json``."""
    return f"p/{partition}/latest.json"


def snapshots_prefix(partition: int) -> str:
    """Returns the prefix of all objects of a partition's snapshots."""
    return f"p/{partition}/s/"


def snapshot_prefix(partition: int, lsn: int, id: str) -> str:
    """Returns the prefix of all objects of one snapshot."""
    return f"{snapshots_prefix(partition)}{lsn:020d}-{id}/"


def manifest_key(partition: int, lsn: int, id: str) -> str:
    """Returns the key of a snapshot's manifest."""
    return snapshot_prefix(partition, lsn, id) + "manifest.json"


def chunk_key(partition: int, lsn: int, id: str, number: int) -> str:
    """Returns the key of a snapshot's chunk. ``number`` begins at 0."""
    return f"{snapshot_prefix(partition, lsn, id)}data.{number:05d}"


def packs_prefix(partition: int) -> str:
    """Returns the prefix of a partition's packs."""
    return f"p/{partition}/packs/"


def pack_name(lsn: int, id: str, number: int) -> str:
    """Returns the name of a pack that this snapshot uploads. ``number`` begins at 0."""
    return f"{lsn:020d}-{id}.{number:05d}"


def pack_key(partition: int, name: str) -> str:
    """Returns the key of a pack."""
    return packs_prefix(partition) + name


def set_key(name: str) -> str:
    """Returns the key of a snapshot set."""
    return f"{SETS_PREFIX}{name}.json"


def pin_key(name: str, kind: PinKind) -> str:
    """Returns the key of a set's pin."""
    return f"{PINS_PREFIX}{name}.{kind}.json"


def parse_set_key(key: str) -> str | None:
    """Returns the name of the set that a set's or a pin's key refers to, or None."""
    if key.startswith(PINS_PREFIX):
        return key.removeprefix(PINS_PREFIX).partition(".")[0]
    if key.startswith(SETS_PREFIX):
        return key.removeprefix(SETS_PREFIX).removesuffix(".json")
    return None


def parse_snapshot_key(key: str) -> tuple[int, str] | None:
    """Returns LSN and id of the snapshot that an object belongs to, or None."""
    parts = key.split("/")
    if len(parts) != 5 or parts[0] != "p" or parts[2] != "s":
        return None
    return _parse_name(parts[3])


def parse_pack_key(key: str) -> tuple[int, str] | None:
    """Returns LSN and id of the snapshot that uploaded a pack, or None for other objects."""
    parts = key.split("/")
    if len(parts) != 4 or parts[0] != "p" or parts[2] != "packs":
        return None
    return _parse_name(parts[3].rpartition(".")[0])


def lsn_of(key: str) -> int:
    """Returns the LSN that an object was uploaded for. Unknown objects sort last."""
    parsed = parse_snapshot_key(key) or parse_pack_key(key)
    return parsed[0] if parsed is not None else sys.maxsize


def _parse_name(name: str) -> tuple[int, str] | None:
    lsn, dash, id = name.partition("-")
    return (int(lsn), id) if dash and lsn.isascii() and lsn.isdigit() and id else None
