"""Policy and storage for pins, which protect snapshot sets from automatic deletion.

Functions that take a store are blocking and idempotent. See "Pins" in DESIGN.md.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from perdure.core.errors import SnapshotDamaged, SnapshotNotFound
from perdure.core.failpoint import failpoint
from perdure.core.releases import parse_release
from perdure.engine.commands.apply_version import INCREMENTAL_SNAPSHOTS
from perdure.node.snapshots.formats.snapshot_files import read_manifest, read_set
from perdure.node.snapshots.formats.snapshot_format import (
    PIN_KINDS,
    PINS_PREFIX,
    Pin,
    PinKind,
    Retained,
    SnapshotSet,
    check_owner,
    decode,
    encode,
    lsn_of,
    pack_key,
    parse_set_key,
    pin_key,
    set_key,
)
from perdure.storage.object_store import ABSENT, ConditionFailed, Match, ObjectStore

# How long the last set before an upgrade stays pinned.
UPGRADE_PIN_MS = 7 * 24 * 3_600_000


# --- Decisions ------------------------------------------------------------------------------------


def sets_to_pin(recent: Sequence[SnapshotSet], software: str) -> list[SnapshotSet]:
    """Returns the snapshot sets to pin so that an upgrade can be rolled back.

    An upgrade has two steps: starting the new release, and raising the apply version. The result
    contains the last set before each step. Sets that were already pinned for an upgrade are
    omitted.

    ``recent`` must be sorted newest first. ``software`` is the running release.
    """
    newest = {_era(document): document for document in reversed(recent)}
    apply_version = max((version for _, version in newest), default=0)
    return [
        document
        for (release, version), document in newest.items()
        if (release < parse_release(software) or version < apply_version)
        and not document.was_pinned
    ]


def lapsed_pins(pins: Sequence[Pin], now_ms: int) -> list[Pin]:
    """Returns the upgrade pins that are no longer needed.

    A pin lapses when it expires. It also lapses when a newer set with the same release and apply
    version is pinned for an upgrade.
    """
    automatic = sorted((pin for pin in pins if pin.kind == "upgrade"), key=lambda pin: pin.name)
    newest = {_era(pin): pin for pin in automatic}
    return [
        pin for pin in automatic if pin is not newest[_era(pin)] or (pin.expires_ms or 0) <= now_ms
    ]


def holds_erased_data(pin: Pin, lsns: Mapping[int, int]) -> bool:
    """Returns whether a pinned set may still contain erased data.

    ``lsns`` maps each partition to the LSN of an erasure. Any object from before that LSN may
    contain the data.
    """
    return any(oldest < lsns.get(partition, 0) for partition, oldest in enumerate(pin.oldest_lsns))


def _era(document: SnapshotSet) -> tuple[tuple[int, ...], int]:
    """Returns the release and the apply version that a snapshot set was taken with."""
    # Release 0.6.0 doesn't record the apply version, so assume the highest that it supports.
    versions = (member.snapshot.apply_version for member in document.members)
    return parse_release(document.software), max(INCREMENTAL_SNAPSHOTS, *versions)


# --- The store ------------------------------------------------------------------------------------


def read_pins(store: ObjectStore, fingerprint: str) -> list[Pin]:
    """Returns all pins of a generation.

    Raises:
        SnapshotForeign: A pin belongs to another cluster.
    """
    pins = (_read_pin(store, item.key, fingerprint) for item in list(store.list(PINS_PREFIX)))
    return [pin for pin in pins if pin is not None]


def make_pin(store: ObjectStore, document: SnapshotSet, kind: PinKind, now_ms: int) -> Pin:
    """Returns a pin for a set, without saving it.

    Raises:
        PerdureError: A manifest can't be read, so the set can't be restored.
    """
    is_automatic = kind == "upgrade"
    if is_automatic:
        document = msgspec.structs.replace(document, was_pinned=True)
    return Pin(
        **_set_fields(document),
        kind=kind,
        expires_ms=now_ms + UPGRADE_PIN_MS if is_automatic else None,
        oldest_lsns=tuple(
            read_oldest_lsn(store, member.partition, member.snapshot, document.fingerprint)
            for member in document.members
        ),
    )


def save_pin(store: ObjectStore, pin: Pin) -> None:
    """Saves a pin, unless its snapshot set already has a pin of the same kind.

    Raises:
        SnapshotNotFound: The set was deleted first.
    """
    key = pin_key(pin.name, pin.kind)
    try:
        store.put(key, encode(pin), ABSENT)
    except ConditionFailed:
        return
    failpoint("snapshot.pin.written")
    # The snapshots are safe only if some document has referenced them at all times.
    others = {set_key(pin.name), *(pin_key(pin.name, kind) for kind in PIN_KINDS)} - {key}
    if all(store.get(other) is None for other in sorted(others)):
        store.delete(key)
        raise SnapshotNotFound(f"the set {pin.name} was deleted before it could be pinned")


def pin_for_upgrade(store: ObjectStore, document: SnapshotSet, now_ms: int) -> Pin | None:
    """Pins a snapshot set for a week, so that an upgrade can be rolled back.

    Returns None if the set has been deleted, or has already been pinned for an upgrade.
    """
    current = read_set(store, document.name, document.fingerprint)
    if current is None or current.was_pinned:
        return None
    pin = make_pin(store, current, "upgrade", now_ms)
    save_pin(store, pin)
    return pin


def repair_set(store: ObjectStore, pin: Pin) -> None:
    """Restores a pinned set's document if it is missing or damaged.

    The pin holds a copy of the document. The repair matters because release 0.6.0 deletes even
    pinned documents, and then can't restore those sets by name. For an upgrade pin, this also sets
    the document's ``was_pinned`` field.
    """
    key, content = set_key(pin.name), encode(SnapshotSet(**_set_fields(pin)))
    try:
        stored = store.get(key)
        document = decode(stored.content, SnapshotSet, key) if stored is not None else None
    except SnapshotDamaged:
        store.put(key, content)
        return
    with suppress(ConditionFailed):
        if stored is None:
            if store.get(pin_key(pin.name, pin.kind)) is not None:  # not unpinned in the meantime
                store.put(key, content, ABSENT)
        elif pin.was_pinned and document is not None and not document.was_pinned:
            store.put(key, content, Match(stored.etag))


def remove_pin(store: ObjectStore, pin: Pin) -> None:
    """Unpins a snapshot set, so that normal retention applies again.

    A missing or damaged set document is repaired first, because the pin may hold the only intact
    copy.
    """
    repair_set(store, pin)
    store.delete(pin_key(pin.name, pin.kind))


def read_oldest_lsn(
    store: ObjectStore, partition: int, snapshot: Retained, fingerprint: str
) -> int:
    """Returns the LSN of a snapshot's oldest object.

    That object may be a pack reused from an earlier snapshot.
    """
    packs = read_manifest(store, partition, snapshot, fingerprint).packs
    return min([snapshot.lsn, *(lsn_of(pack_key(partition, pack.name)) for pack in packs)])


def _read_pin(store: ObjectStore, key: str, fingerprint: str) -> Pin | None:
    """Reads the pin stored at ``key``, or returns None if there is none.

    A damaged pin is rebuilt from its set's document, because raising an error would stop all
    backups. If that document can't be read either, the pin is ignored.
    """
    try:
        if (stored := store.get(key)) is None:
            return None
        pin = decode(stored.content, Pin, key)
    except SnapshotDamaged:
        document = None
        with suppress(SnapshotDamaged):  # reported whenever the sets are listed
            document = read_set(store, parse_set_key(key) or "", fingerprint)
        if document is None:
            return None
        is_manual = key != pin_key(document.name, "upgrade")
        return Pin(
            **_set_fields(document),
            kind="manual" if is_manual else "upgrade",
            expires_ms=None if is_manual else document.created_ms + UPGRADE_PIN_MS,
            oldest_lsns=(0,) * len(document.members),  # unknown, so any erasure affects it
        )
    check_owner(pin, fingerprint, key)
    return pin


def _set_fields(document: SnapshotSet) -> dict[str, Any]:
    fields = msgspec.structs.asdict(document)
    return {name: fields[name] for name in SnapshotSet.__struct_fields__}
