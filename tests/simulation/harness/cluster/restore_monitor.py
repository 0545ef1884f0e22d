"""Checks, after every change to the bucket, what a restore of a simulated cluster would recover.

- ``one-moment``: every set and increment ends at LSNs that the leaders had all applied at the same
  time, and has exactly the records that they applied. This implies that no effect is restored
  without its cause, even if they are linked only by a step's call to the ingress.
- ``promised``: a restore recovers at least what any node has been told is restorable.
"""

import random
from collections.abc import Generator
from contextlib import contextmanager
from unittest.mock import patch

from tests.simulation.harness.cluster.simulated_cluster import FINGERPRINT
from tests.simulation.harness.environment.loop import OWNER
from tests.simulation.harness.environment.object_store import SimBucket, SimObjectStore
from tests.simulation.harness.node.simulated_node import PARTITIONS, Violation

from perdure.core.errors import SnapshotNotFound
from perdure.node.partition.processor import Processor, origin_of
from perdure.node.snapshots.backup_position import Position
from perdure.node.snapshots.continuous.backup_watch import BackupWatch
from perdure.node.snapshots.formats.increment_format import (
    AppliedRecord,
    Increment,
    decode_increment,
    parse_increment_key,
)
from perdure.node.snapshots.formats.log_tail import Tail
from perdure.node.snapshots.restore.log_replay import trace
from perdure.node.snapshots.restore.restore import Backup, find_backup


class RestoreMonitor:
    """Appends violations to ``found``, because the product would handle an exception."""

    def __init__(self, bucket: SimBucket, found: list[Violation]) -> None:
        self.increments: dict[str, Increment] = {}  # those that exist, by key
        self.checked = 0
        self.restorable = (0,) * PARTITIONS  # the LSNs that a restore would reach
        self._bucket = bucket
        self._store = SimObjectStore(SimBucket(objects=bucket.objects), random.Random(1))
        self._found = found
        self._now = [(0, 0)] * PARTITIONS  # the epoch and LSN of each partition's latest leader
        self._moments: set[tuple[int, ...]] = set()
        self._records: set[AppliedRecord] = set()
        self._promised: set[Position] = set()

    @contextmanager
    def watching(self) -> Generator[None]:
        apply, notice = Processor._apply_committed, BackupWatch._on_notice
        on_change = self._bucket.on_change

        def on_apply(processor, lsn, epoch, record, context) -> None:
            apply(processor, lsn, epoch, record, context)
            if OWNER.get() is None:
                return
            number, content = processor.partition, (origin_of(record), record.payload)
            self._records.add(AppliedRecord(number, lsn, epoch, record.created_at_ms, *content))
            if processor.leader is not None and processor.leader.is_leading:
                self._now[number] = max(self._now[number], (epoch, lsn))
                self._moments.add(self.applied)

        def on_notice(watch, message) -> None:
            notice(watch, message)
            if watch.saved is not None and watch.saved not in self._promised:
                self._promised.add(watch.saved)
                self._check("")

        def on_object(key: str) -> None:
            on_change(key)
            if "log/" in key or "sets/" in key:
                self._check(key)

        with (
            patch.object(Processor, "_apply_committed", on_apply),
            patch.object(BackupWatch, "_on_notice", on_notice),
            patch.object(self._bucket, "on_change", on_object),
        ):
            yield

    @property
    def applied(self) -> tuple[int, ...]:
        """The LSNs that the latest leaders have applied."""
        return tuple(lsn for _, lsn in self._now)

    def read(self) -> tuple[Backup, list[Increment]]:
        """Returns what a restore would read now."""
        backup = find_backup(self._store, None)
        return backup, list(Tail(backup.store, backup.document, downloads_max=1).read())

    def _check(self, key: str) -> None:
        try:
            if "log/" in key:
                self._check_increment(key)
            self._check_restore()
        except Violation as violation:
            self._found.append(violation)
        except Exception as error:
            if self._promised or not isinstance(error, SnapshotNotFound):
                self._found.append(Violation(f"promised: the restore fails with {error!r}"))

    def _check_increment(self, key: str) -> None:
        if key not in self._bucket.objects:
            del self.increments[key]
            return
        position = parse_increment_key(key[key.index("log/") :])
        increment = decode_increment(self._bucket.objects[key][0], position, FINGERPRINT)
        if self.increments.setdefault(key, increment) != increment:
            raise Violation(f"one-moment: {key} was overwritten")
        if increment.lsns not in self._moments or not self._records.issuperset(increment.records):
            raise Violation(f"one-moment: the cluster was never in the state of {key}")
        self.checked += 1

    def _check_restore(self) -> None:
        backup, increments = self.read()
        reached, _ = trace(backup.document, increments)
        lsns = self.restorable = tuple(member.snapshot.lsn for member in reached.members)
        if lsns not in self._moments:
            raise Violation(f"one-moment: the cluster was never at {lsns}")
        closes = backup.generation.unsafe_closes
        for promised in self._promised:
            is_ahead = any(p > lsn for p, lsn in zip(promised.lsns, lsns, strict=True))
            if (promised.unsafe_closes, is_ahead) > (closes, False):
                raise Violation(f"promised: {promised} was announced, but only {lsns} is saved")
