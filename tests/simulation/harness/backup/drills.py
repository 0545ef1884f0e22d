"""Restore drills, which show what losing the disk at a given time would have cost."""

import random
import shutil
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import count, takewhile
from operator import ge
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import msgspec
from msgspec.structs import replace
from tests.simulation.harness.backup.destination import Destination, Objects, reliable_store
from tests.simulation.harness.backup.history import History, State, require
from tests.simulation.harness.environment.object_store import SimBucket, SimObjectStore

from perdure.cluster.metadata.file_store import FileMetadata
from perdure.core.errors import PerdureError, SnapshotDamaged, SnapshotNotFound
from perdure.engine.tables.meta import META_KEY, Meta
from perdure.node.config.model import Config
from perdure.node.runtime import snapshot_setup
from perdure.node.snapshots.destination.takeover import Takeover
from perdure.node.snapshots.formats import increment_part
from perdure.node.snapshots.formats.increment_format import (
    LOG_PREFIX,
    AppliedRecord,
    Increment,
    decode_increment,
    increment_key,
)
from perdure.node.snapshots.formats.increment_part import split_records
from perdure.node.snapshots.formats.saved_registers import TAKEOVER_KEY, registers_to_save
from perdure.node.snapshots.formats.snapshot_files import list_sets
from perdure.node.snapshots.formats.snapshot_format import ChainPosition, set_key
from perdure.node.snapshots.restore.founder_cut import with_consistent_end
from perdure.node.snapshots.restore.log_replay import trace
from perdure.node.snapshots.restore.restore import Backup, find_backup
from perdure.node.snapshots.restore.restore_points import select_backup
from perdure.server import first_start
from perdure.storage.data_directory import PARTITIONS_FOLDER, open_disk
from perdure.storage.lmdb_files import read_rows
from perdure.storage.object_store import ListedObject

Records = tuple[AppliedRecord, ...]
Tables = list[dict[bytes, bytes]]


class Sample(NamedTuple):
    """The bucket at one time, and what a restore from it has to recover."""

    time: float
    objects: Objects
    # The moment that must be included, according to each invariant that applies.
    promised: dict[str, int]
    # The LSNs that the node reported as restorable.
    claimed: tuple[int, ...]


class Restored(NamedTuple):
    state: State
    tables: Tables


@dataclass
class Drills:
    """Restores samples as ``cluster.restore-from`` does, into the directory in ``config``."""

    config: Config
    destination: Destination
    history: History
    dice: random.Random
    happened: Counter[str]

    def check(self, sample: Sample, later: Objects) -> Restored | None:
        """Restores a sample as it is, and again with a fault. Returns None if it has no set."""
        try:
            backup = find_backup(self.destination.open(sample.objects), None)
        except SnapshotNotFound:
            self._check_promises(sample, -1, (0,) * len(sample.claimed))
            return None
        restored = self.restore(reliable_store(sample.objects))
        self._check_promises(sample, self.history.locate(restored.state), restored.state.lsns)
        tail = _tail_of(backup)
        is_whole = restored.state.lsns == _lsns_after(backup, tail)
        require(is_whole, "nothing-skipped", "the restore left out stored increments")
        self.happened["increments replayed"] += len(tail)
        match self.dice.randrange(4):
            case 0 if tail:
                self._damage_increment(sample.objects, backup, tail)
            case 1 if tail:
                self._hide_increments(sample.objects, restored)
            case 2 if tail:
                self._race_with_node(sample.objects, later, restored)
            case _:
                self._compare_sets(sample.objects, backup)
        if tail and self.dice.random() < 0.3:
            self._rewind(sample.objects, backup, [_read(backup, each) for each in tail])
        return restored

    def restore(
        self, store: SimObjectStore, discard: str | None = None, until_ms: int | None = None
    ) -> Restored:
        url, folder = self.config.snapshots.destination, self.config.base_dir
        cluster = replace(
            self.config.cluster, restore_from=url, restore_discard=discard, restore_until=until_ms
        )
        shutil.rmtree(folder, ignore_errors=True)
        with patch.object(snapshot_setup, "_open_destination", lambda *_: store):
            first_start._restore(replace(self.config, cluster=cluster), lambda _: None)
        self.happened["restores"] += 1
        folder /= self.config.node_name
        registers = FileMetadata(open_disk(folder)).current()
        source = msgspec.msgpack.decode(registers[TAKEOVER_KEY].value, type=Takeover).source
        lsns, tables = read_tables(folder)
        recorded = tuple(member.snapshot.lsn for member in source.members)
        require(recorded == lsns, "exact-restore", f"the takeover has {recorded}, not {lsns}")
        return Restored(State(source.fingerprint, lsns, registers_to_save(registers)), tables)

    def _check_promises(self, sample: Sample, moment: int, lsns: tuple[int, ...]) -> None:
        for invariant, promised in sample.promised.items():
            self.happened[invariant] += 1
            lost = f"at {sample.time:.3f} s, the backup ends at moment {moment}, before {promised}"
            require(moment >= promised, invariant, lost)
        is_honest = all(map(ge, lsns, sample.claimed))
        require(is_honest, "honest-status", f"restored {lsns} instead of {sample.claimed}")

    def _damage_increment(self, stored: Objects, backup: Backup, tail: list[ChainPosition]) -> None:
        store, index = reliable_store(dict(stored)), self.dice.randrange(len(tail))
        key = _key_of(backup, tail[index])
        # Losing the last increment looks the same as never having uploaded it.
        if index < len(tail) - 1 and self.dice.random() < 0.5:
            store.delete(key)
        else:
            content = stored[key][0]
            # This hits the checksum. Elsewhere, the frame may still decompress to the same bytes.
            flipped = content[:-1] + bytes([content[-1] ^ 1])
            store.put(key, self.dice.choice((b"", content[:-1], flipped)))
        try:
            self.restore(store)
        except SnapshotDamaged:
            self.happened["damage refused"] += 1
        else:
            require(False, "nothing-skipped", f"the restore ignored the damage to {key}")
        state = self.restore(store, discard=backup.document.name).state
        is_prefix = state.lsns == _lsns_after(backup, tail[:index])
        require(is_prefix, "nothing-skipped", f"the accepted loss doesn't begin at {key}")
        self.history.locate(state)

    def _hide_increments(self, objects: Objects, expected: Restored) -> None:
        restored = self.restore(_StaleListings(SimBucket(objects=objects), self.dice))
        require(restored == expected, "nothing-skipped", "a stale listing changed the restore")

    def _race_with_node(self, objects: Objects, later: Objects, expected: Restored) -> None:
        try:
            state = self.restore(_Overtaken(objects, later, self.dice)).state
        except PerdureError:
            self.happened["race refused"] += 1
            return
        is_whole = self.history.locate(state) >= self.history.locate(expected.state)
        require(is_whole, "nothing-skipped", "retention shortened a restore in progress")

    def _rewind(self, objects: Objects, backup: Backup, tail: list[Increment]) -> None:
        """Restores to the time of a record, and again as if the partitions' clocks had differed."""
        document = backup.document
        times = {each.created_ms for increment in tail for each in increment.records}
        times = {
            each for each in times if each > max(document.state_ms, backup.generation.created_ms)
        }
        if not (times := times - {each.closed_ms for each in tail}):
            return
        until_ms = self.dice.choice(sorted(times))
        lsns = [member.snapshot.lsn for member in document.members]
        for increment in tail:
            for record in increment.records:
                if record.created_ms <= until_ms and record.lsn == lsns[record.partition] + 1:
                    lsns[record.partition] = record.lsn
            if increment.closed_ms > until_ms:
                break
        reached = self.restore(reliable_store(objects), document.name, until_ms).state.lsns
        require(list(reached) == lsns, "exact-restore", f"rewound to {reached} instead of {lsns}")
        self.happened["rewinds"] += 1

        ends_ms = [until_ms + self.dice.choice((-300, -30, 0, 30, 300)) for _ in lsns]

        def split(records: Iterable[AppliedRecord], _: object) -> tuple[Records, Records]:
            return split_records(records, lambda each: each.created_ms > ends_ms[each.partition])

        with patch.object(increment_part, "split_records", split):
            try:
                reached = self.restore(reliable_store(objects), document.name, until_ms).state.lsns
            except SnapshotDamaged as error:
                require(False, "consistent-cut", str(error))
            selected = select_backup(self.destination.open(objects), None, until_ms)
            folder = self.config.base_dir / "founder"
            founded, _ = trace(
                document, with_consistent_end(selected, selected.tail.read(), folder)
            )
        is_same = tuple(each.snapshot.lsn for each in founded.members) == reached
        require(is_same, "consistent-cut", f"a cluster wouldn't be restored to {reached}")

    def _compare_sets(self, objects: Objects, backup: Backup) -> None:
        """Restores the newest set, and then its predecessor with the increments in between."""
        newest, *older = list_sets(backup.store, backup.document.fingerprint)
        start, end = older[0].log if older else None, newest.log
        if start is None or end is None or start.chain != end.chain or start == end:
            return
        between = (ChainPosition(end.chain, n) for n in range(start.number, end.number))
        if any(_key_of(backup, each) not in objects for each in between):
            return  # The set has overtaken their uploads.
        first = _key_of(backup, end)
        objects = {k: v for k, v in objects.items() if end.chain not in k or k < first}
        expected = self.restore(reliable_store(objects))
        del objects[backup.generation.folder + set_key(newest.name)]
        is_same = self.restore(reliable_store(objects)) == expected
        require(is_same, "replay-matches", f"the increments don't lead to the set {newest.name}")
        self.happened["sets compared"] += 1


def read_tables(folder: Path) -> tuple[tuple[int, ...], Tables]:
    """Returns each partition's applied LSN and its rows, without the one for its identity."""
    partitions = sorted((folder / PARTITIONS_FOLDER).iterdir())
    tables = [dict(read_rows(each, META_KEY)) for each in partitions]
    metas = [msgspec.msgpack.decode(rows.pop(META_KEY), type=Meta) for rows in tables]
    return tuple(meta.applied_lsn for meta in metas), tables


class _StaleListings(SimObjectStore):
    def list(self, prefix: str, after: str = "") -> Iterator[ListedObject]:
        listed = super().list(prefix, after)
        return (each for each in listed if LOG_PREFIX not in each.key or self._strikes(0.5))


class _Overtaken(SimObjectStore):
    """A store whose contents jump ahead between two requests."""

    def __init__(self, objects: Objects, later: Objects, dice: random.Random) -> None:
        super().__init__(SimBucket(objects=objects), dice)
        self._later = later

    def _begin(self, lost: float) -> None:
        if self._strikes(0.07):
            self.bucket.objects = self._later


def _key_of(backup: Backup, position: ChainPosition) -> str:
    return backup.generation.folder + increment_key(position)


def _tail_of(backup: Backup) -> list[ChainPosition]:
    if (start := backup.document.log) is None:
        return []
    positions = (ChainPosition(start.chain, number) for number in count(start.number))
    return list(takewhile(lambda each: backup.store.get(increment_key(each)), positions))


def _lsns_after(backup: Backup, tail: list[ChainPosition]) -> tuple[int, ...]:
    lsns = [member.snapshot.lsn for member in backup.document.members]
    for position in tail:
        for record in _read(backup, position).records:
            lsns[record.partition] = record.lsn
    return tuple(lsns)


def _read(backup: Backup, position: ChainPosition) -> Increment:
    content = backup.store.get(increment_key(position)).content
    return decode_increment(content, position, backup.document.fingerprint)
