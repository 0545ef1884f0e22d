"""Checks every write to a simulated bucket.

All objects that ``latest.json`` or a set names must exist. A set must be consistent: for each pair
of partitions, the receiver has no message that the sender hasn't sent. Messages that it hasn't
received are still in the sender's outbox.
"""

import random

import msgspec
from tests.simulation.harness.environment.disk import SimDisk
from tests.simulation.harness.environment.object_store import SimBucket, SimObjectStore
from tests.simulation.harness.environment.ports import SimStore, SimTables
from tests.simulation.harness.environment.table_backup import rows_of
from tests.simulation.harness.node.simulated_node import PARTITIONS, Violation

from perdure.engine.tables.keys import split_outbox_key
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.timers import inbound_counter, outbox_counter
from perdure.node.snapshots.formats import snapshot_files
from perdure.node.snapshots.formats.snapshot_format import (
    SETS_PREFIX,
    Latest,
    Manifest,
    SnapshotSet,
    decode,
    latest_key,
    pack_key,
    parse_snapshot_key,
)


class BucketWatch:
    """Checks one bucket. ``sets``: names of all sets that ever existed."""

    def __init__(self, bucket: SimBucket) -> None:
        self.sets: set[str] = set()
        self._bucket = bucket
        self._store = SimObjectStore(bucket, random.Random(1))
        self._named: dict[str, set[str]] = {}
        self._packs: dict[str, set[str]] = {}  # by snapshot id
        self._broken: Exception | None = None
        bucket.on_change = self._check_bucket

    def raise_violation(self) -> None:
        """Raises the first violation, if there is one."""
        if self._broken is not None:
            raise self._broken

    def kept(self) -> list[SnapshotSet]:
        """Returns the sets that exist now, the newest first."""
        keys = sorted(key for key in self._bucket.objects if key.startswith(SETS_PREFIX))
        return [decode(self._bucket.objects[key][0], SnapshotSet, key) for key in reversed(keys)]

    def newest_lsn(self, partition: int) -> int:
        """Returns the LSN of a partition's newest published snapshot; 0 if there is none."""
        found = self._bucket.objects.get(latest_key(partition))
        return decode(found[0], Latest, "").newest_lsn if found is not None else 0

    def open(self, document: SnapshotSet, partition: int) -> PartitionStore:
        """A partition's tables as a set has them."""
        member = document.members[partition]
        manifest = snapshot_files.read_manifest(
            self._store, partition, member.snapshot, document.fingerprint
        )
        tables = SimTables(SimDisk(random.Random(1)))
        tables.committed = rows_of(snapshot_files.get_image(self._store, manifest))
        store = PartitionStore(SimStore(tables), b"", partition)
        if store.applied_lsn != member.snapshot.lsn:
            raise Violation(f"{document.name}: partition {partition} is at another LSN")
        return store

    def _check_bucket(self, key: str) -> None:
        try:
            self._check_object(key)
        except Exception as error:  # the snapshotter would treat it as an error of the store
            self._broken = self._broken or error

    def _check_object(self, key: str) -> None:
        exists = key in self._bucket.objects
        if key.endswith("/latest.json"):
            self._check_latest(key)
        elif key.startswith(SETS_PREFIX) and exists:
            self._check_set(decode(self._bucket.objects[key][0], SnapshotSet, key))
        elif key.endswith("/manifest.json") and exists:
            manifest = decode(self._bucket.objects[key][0], Manifest, key)
            packs = {pack_key(manifest.partition, pack.name) for pack in manifest.packs}
            self._packs[manifest.id] = packs
        elif not exists:
            found = parse_snapshot_key(key)
            for name, ids in self._named.items():
                if (found and found[1] in ids) or any(key in self._packs[id] for id in ids):
                    raise Violation(f"{key} was deleted, and {name} names it")
        if key.startswith(SETS_PREFIX) and not exists:
            self._named.pop(key, None)

    def _check_latest(self, key: str) -> None:
        partition = int(key.split("/")[1])
        fingerprint = msgspec.json.decode(self._bucket.objects[key][0])["fingerprint"]
        latest = snapshot_files.read_latest(self._store, partition, fingerprint)
        assert latest is not None
        for retained in latest.retained:
            manifest = snapshot_files.read_manifest(self._store, partition, retained, fingerprint)
            for _ in snapshot_files.get_image(self._store, manifest):
                pass
        self._named[key] = {item.id for item in latest.retained}

    def _check_set(self, document: SnapshotSet) -> None:
        self._named[f"{SETS_PREFIX}{document.name}.json"] = {
            member.snapshot.id for member in document.members
        }
        self.sets.add(document.name)
        stores = [self.open(document, partition) for partition in range(PARTITIONS)]
        for source, sender in enumerate(stores):
            rows = sender.outbox.scan(b"", 100_000)
            for target, receiver in enumerate(stores):
                sent = sender.sequences.get(outbox_counter(target)) or 0
                received = receiver.sequences.get(inbound_counter(source)) or 0
                waiting = {
                    sequence
                    for to, sequence in (split_outbox_key(key) for key, _ in rows)
                    if to == target
                }
                if received > sent or not set(range(received + 1, sent + 1)) <= waiting:
                    raise Violation(
                        f"{document.name}: {source} sent {sent} to {target}, which received "
                        f"{received}; pending are {sorted(waiting)}"
                    )
