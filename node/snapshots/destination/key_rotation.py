"""Encryption key rotation for the snapshot destination.

Long-lived JSON documents (``cluster.json``, ``latest.json`` and the snapshot sets) are re-encrypted
with the current key. Snapshot data isn't, so this module also reports which older keys are still
needed. These functions do blocking I/O. See "Key rotation" in DESIGN.md.
"""

from collections.abc import Iterator
from contextlib import suppress

from perdure.core.errors import ObjectStoreRefused, SnapshotDamaged
from perdure.node.snapshots.destination.generations import (
    OwnGeneration,
    open_folder,
    read_generations,
)
from perdure.node.snapshots.formats.snapshot_format import (
    CLUSTER_KEY,
    SETS_PREFIX,
    Latest,
    SnapshotSet,
    decode,
    manifest_key,
    parse_set_key,
)
from perdure.storage.encrypted_store import SealedStore
from perdure.storage.object_store import ObjectStore

INDEX = "the destination's index"
"""How ``cluster.json`` and ``latest.json`` are described to operators."""


def reencrypt_documents(store: ObjectStore) -> int:
    """Re-encrypts the snapshot destination's JSON documents with the current key.

    All generation folders are included. Documents are skipped if they are damaged or already use
    the current key. Returns the number that were re-encrypted.
    """
    destination = store.destination if isinstance(store, OwnGeneration) else store
    if not isinstance(destination, SealedStore) or len(destination.key_ids) < 2:
        return 0
    count = 0
    for generation in _generations(destination):
        for key in _document_keys(generation):
            with suppress(SnapshotDamaged):  # reported by whatever reads the document
                count += generation.reencrypt(key)
    return count


def find_needed_keys(destination: SealedStore) -> dict[str, list[str]]:
    """Finds the encryption keys that are still needed to read the destination.

    The result maps each key ID to descriptions of the data that uses the key, such as snapshot
    sets. Keys are included even if this node doesn't have them.
    """
    needed: dict[str, dict[str, None]] = {}
    for position, generation in enumerate(_generations(destination)):
        for key, user in _objects_in_use(generation, is_newest=position == 0):
            if key_id := generation.key_id_of(key):
                needed.setdefault(key_id, {})[user] = None
    return {key_id: list(users) for key_id, users in needed.items()}


def _objects_in_use(store: SealedStore, *, is_newest: bool) -> Iterator[tuple[str, str]]:
    """Yields the documents and manifests that must stay readable.

    Each item pairs the object's path with a description for operators, such as ``set NAME``. Data
    objects are skipped, because they always share their manifest's encryption key.
    """
    in_sets = set[str]()
    for key in _document_keys(store):
        name = parse_set_key(key)
        yield key, f"set {name}" if name else INDEX
        is_readable = key != CLUSTER_KEY and store.key_id_of(key) in ("", *store.key_ids)
        if not is_readable or (stored := store.get(key)) is None:
            continue
        if name:
            for member in decode(stored.content, SnapshotSet, key).members:
                snapshot = member.snapshot
                in_sets.add(snapshot.id)
                yield manifest_key(member.partition, snapshot.lsn, snapshot.id), f"set {name}"
        elif is_newest:  # new replicas start from the newest snapshot, even if no set has it
            latest = decode(stored.content, Latest, key)
            for snapshot in latest.retained[:1]:
                if snapshot.id not in in_sets:
                    user = f"the newest snapshot of partition {latest.partition}"
                    yield manifest_key(latest.partition, snapshot.lsn, snapshot.id), user


def _document_keys(store: ObjectStore) -> list[str]:
    sets = [item.key for item in store.list(SETS_PREFIX)]
    latest = [item.key for item in store.list("p/") if item.key.endswith("/latest.json")]
    return [CLUSTER_KEY, *reversed(sets), *latest]


def _generations(destination: SealedStore) -> Iterator[SealedStore]:
    try:
        folders = [generation.folder for generation in read_generations(destination)]
    except ObjectStoreRefused:  # a key is missing, which only matters with a single generation
        folders = [""]
    for folder in folders:
        store = open_folder(destination, folder)
        assert isinstance(store, SealedStore)
        yield store
