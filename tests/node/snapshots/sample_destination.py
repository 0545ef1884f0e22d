"""An in-memory destination, and snapshots without tables to store in it.

One number serves as a snapshot's LSN and time, and names its set and its own pack.
"""

import random

from msgspec.structs import replace
from tests.simulation.harness.environment.object_store import SimBucket, SimObjectStore
from tests.support.snapshot_generations import FIRST

from perdure.node.snapshots.formats.snapshot_files import put_data, put_manifest, put_set
from perdure.node.snapshots.formats.snapshot_format import (
    Latest,
    Manifest,
    Pack,
    Retained,
    SetMember,
    SnapshotSet,
    encode,
    latest_key,
    manifest_key,
    pack_key,
    pack_name,
)

FINGERPRINT = FIRST.fingerprint


class Destination(SimObjectStore):
    """An object store whose faults and races are chosen by the test."""

    def __init__(self) -> None:
        super().__init__(SimBucket(), random.Random(0))
        # The keys that listings omit.
        self.unlisted = set()
        # The errors that reads raise, by key.
        self.errors = {}
        self._race = iter(())

    def __contains__(self, key: str) -> bool:
        return key in self.bucket.objects

    def race(self, action, *, after_requests: int) -> None:
        """Runs ``action`` between two future requests, as another node might."""
        self._race = iter([None] * after_requests + [action])

    def get(self, key):
        if key in self.errors:
            raise self.errors[key]
        return super().get(key)

    def list(self, prefix, after=""):
        return (item for item in super().list(prefix, after) if item.key not in self.unlisted)

    def _begin(self, lost):
        if action := next(self._race, None):
            action()
        super()._begin(lost)


def manifest(lsn: int) -> str:
    return manifest_key(0, lsn, f"id{lsn}")


def pack(lsn: int) -> str:
    return pack_key(0, pack_name(lsn, f"id{lsn}", 0))


def upload(store, lsn: int, *, reuses: tuple[int, ...] = ()) -> Retained:
    """Stores a snapshot of partition 0, which may share the packs of earlier ones."""
    stored = put_data(store, pack(lsn), b"rows")
    packs = tuple(Pack(pack_name(n, f"id{n}", 0), stored, 4, b"") for n in (lsn, *reuses))
    document = Manifest(
        fingerprint=FINGERPRINT,
        id=f"id{lsn}",
        cluster="shop",
        partition=0,
        partition_count=2,
        lsn=lsn,
        epoch=1,
        created_ms=lsn,
        software="1",
        tables_format=1,
        size=4,
        chunks=(),
        packs=packs,
    )
    return put_manifest(store, document)


def publish(store, *snapshots: Retained) -> None:
    """Replaces ``latest.json``. The newest snapshot must come first."""
    latest = Latest(fingerprint=FINGERPRINT, partition=0, version=1, retained=snapshots)
    store.put(latest_key(0), encode(latest))


def save(store, snapshot: Retained, **changes) -> SnapshotSet:
    """Saves a set of one snapshot, with ``changes`` to its fields."""
    document = SnapshotSet(
        fingerprint=FINGERPRINT,
        id="a",
        cluster="shop",
        created_ms=snapshot.lsn,
        software="1",
        members=(SetMember(0, snapshot),),
        registry=b"",
    )
    put_set(store, document := replace(document, **changes))
    return document
