"""Records completed erasures in the destination, and reads what is needed to trace one.

``erasures/<generation>.json`` holds only LSNs. It isn't encrypted, because it must outlive every
key. These functions do blocking I/O and are idempotent.
"""

import sys
from collections.abc import Mapping
from contextlib import suppress

from perdure.core.errors import SnapshotDamaged
from perdure.node.snapshots.destination.generations import Generation, OwnGeneration, open_folder
from perdure.node.snapshots.formats.snapshot_files import list_sets
from perdure.node.snapshots.formats.snapshot_format import Document, decode, encode, lsn_of
from perdure.node.snapshots.pruning.erasure_history import History
from perdure.storage.encrypted_store import SealedStore
from perdure.storage.object_store import (
    ABSENT,
    ConditionFailed,
    Contended,
    Match,
    ObjectStore,
    StoredObject,
)


class CompletedErasures(Document, frozen=True, kw_only=True):
    """States that erased data has left a generation and all earlier ones."""

    # The LSN of each partition's latest completed erasure, or 0.
    lsns: tuple[int, ...]


def record_erasure(own: OwnGeneration, partition_count: int, lsns: Mapping[int, int]) -> None:
    """Records that the data that was erased before ``lsns`` has left the destination.

    Raises:
        Contended: Another node has changed the record, so the call must be retried.
    """
    generation, store = own.find(), _unencrypted(own.destination)
    stored = store.get(key := _key_of(generation))
    known = dict(enumerate(_decode_lsns(stored, generation)))
    merged = {p: max(known.get(p, 0), lsns.get(p, 0)) for p in range(partition_count)}
    if merged == known:
        return
    own.check_newest()
    document = CompletedErasures(fingerprint=generation.fingerprint, lsns=tuple(merged.values()))
    try:
        store.put(key, encode(document), Match(stored.etag) if stored is not None else ABSENT)
    except ConditionFailed as error:
        raise Contended(key) from error


def read_history(destination: ObjectStore, generation: Generation) -> History:
    """Reads a generation's completed erasures, and the LSNs of its oldest sets and objects."""
    store = open_folder(destination, generation.folder)
    sets = [document.members for document in list_sets(store, generation.fingerprint)]
    set_lsns = tuple(min(m.snapshot.lsn for m in members) for members in zip(*sets, strict=False))
    keys = [item.key for item in store.list("p/")] if sets else []
    return History(
        number=generation.number,
        fingerprint=generation.fingerprint,
        source=generation.source,
        source_number=generation.source_number,
        source_lsns=generation.source_lsns,
        set_lsns=set_lsns,
        object_lsns=tuple(
            min((lsn_of(k) for k in keys if k.startswith(f"p/{partition}/")), default=sys.maxsize)
            for partition in range(len(set_lsns))
        ),
        erased_lsns=_decode_lsns(_unencrypted(destination).get(_key_of(generation)), generation),
    )


def _decode_lsns(stored: StoredObject | None, generation: Generation) -> tuple[int, ...]:
    if stored is not None:
        # Without a record the objects themselves are checked, as for an erasure by release 0.8.0.
        with suppress(SnapshotDamaged):
            document = decode(stored.content, CompletedErasures, _key_of(generation))
            if document.fingerprint == generation.fingerprint:
                return document.lsns
    return ()


def _unencrypted(destination: ObjectStore) -> ObjectStore:
    return destination.inner if isinstance(destination, SealedStore) else destination


def _key_of(generation: Generation) -> str:
    return f"erasures/{generation.number:06d}.json"
