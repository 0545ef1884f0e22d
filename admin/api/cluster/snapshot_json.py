"""Response bodies for the snapshot endpoints."""

from collections.abc import Sequence

import msgspec
from msgspec import UNSET

from perdure.admin.api.http.json_types import Count, Given, Time, format_time
from perdure.node.snapshots.formats import snapshot_format
from perdure.node.snapshots.formats.snapshot_format import Pin, PinKind, pin_of


class PartitionSnapshot(msgspec.Struct):
    """The snapshot of one partition in a set."""

    partition: Count
    lsn: Count
    snapshot: str
    size: Count


class SnapshotSet(msgspec.Struct):
    """A consistent set of snapshots, one for each partition.

    `pin` is present if the set is pinned. A `manual` pin lasts until it is removed, and an
    `upgrade` pin expires at `pinned_until`.
    """

    name: str
    created_at: Time
    cluster: str
    software: str
    size: Count
    partitions: list[PartitionSnapshot]
    pin: Given[PinKind] = UNSET
    pinned_until: Given[Time] = UNSET


class Snapshots(msgspec.Struct, kw_only=True):
    """The snapshot destination, the restorable snapshot sets and the last failure.

    `is_sound` reports whether the object store passed its self-test, and is null until the test has
    run. `fault` explains why snapshots are not being taken, or why the log is not being trimmed.
    `writable_nodes` lists the nodes that are not in read-only mode.

    `backup_lag_ms` is the age of the oldest change that a restore would lose, or 0 if there is
    none. It is present only with continuous backup.

    `set_failure` explains why the last snapshot set failed, and is null if it didn't.
    `last_failure` is the same failure or, if there is none, that of continuous backup.
    """

    destination: str | None
    sets: list[SnapshotSet]
    is_sound: Given[bool | None] = UNSET
    is_taking: Given[bool] = UNSET
    failures: Given[Count] = UNSET
    stored_bytes: Given[Count] = UNSET
    fault: Given[str] = UNSET
    last_failure: Given[str] = UNSET
    writable_nodes: Given[list[str]] = UNSET
    backup_lag_ms: Given[Count] = UNSET
    set_failure: Given[str | None] = UNSET


class SnapshotStarted(msgspec.Struct):
    """Confirmation that snapshots have started. `GET /perdure/snapshots` shows the result."""

    is_taking: bool


def set_json(document: snapshot_format.SnapshotSet, pins: Sequence[Pin] = ()) -> SnapshotSet:
    """Converts a snapshot set to its API representation, looking up its pin in ``pins``."""
    pin = pin_of(pins, document.name)
    return SnapshotSet(
        name=document.name,
        created_at=format_time(document.created_ms),
        cluster=document.cluster,
        software=document.software,
        size=sum(member.snapshot.size for member in document.members),
        partitions=[
            PartitionSnapshot(
                member.partition, member.snapshot.lsn, member.snapshot.id, member.snapshot.size
            )
            for member in document.members
        ],
        pin=pin.kind if pin else UNSET,
        pinned_until=format_time(pin.expires_ms) if pin and pin.expires_ms else UNSET,
    )
