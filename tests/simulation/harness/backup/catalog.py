"""Everything that can be restored from the bucket, and the work that each restore would recover.

Clients write unique *marks* such as ``<work-7>``. Backups are compared by their marks, because log
positions say nothing once two copies of a disk have diverged.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import count
from typing import NamedTuple

import zstandard
from tests.simulation.harness.backup.destination import Destination, Objects
from tests.simulation.harness.environment.table_backup import rows_of

from perdure.core.errors import PerdureError
from perdure.node.snapshots.destination.generations import (
    Generation,
    list_all_sets,
    open_folder,
    read_generations,
)
from perdure.node.snapshots.formats.increment_format import (
    Increment,
    decode_increment,
    increment_key,
)
from perdure.node.snapshots.formats.snapshot_files import get_image, read_usable_manifest
from perdure.node.snapshots.formats.snapshot_format import ChainPosition, SnapshotSet

_MARK = re.compile(rb"<((?:work|erased-secret)-\d+)>")


class Point(NamedTuple):
    """A state that can be restored."""

    time_ms: int
    marks: frozenset[str]


class Entry(NamedTuple):
    """An intact set. Its own state is the first point, and each increment adds another."""

    generation: Generation
    document: SnapshotSet
    points: list[Point]

    @property
    def marks(self) -> frozenset[str]:
        return self.points[-1].marks


class Catalog:
    """Reads the bucket as a restore would, without building tables."""

    def __init__(self, destination: Destination) -> None:
        # All three are ordered newest first. Unlike ``entries``, ``names`` includes damaged sets.
        self.generations: list[Generation] = []
        self.names: list[str] = []
        self.entries: dict[str, Entry] = {}
        # Every point that could ever be restored, by its generation's fingerprint.
        self.points = defaultdict[str, set[Point]](set)
        # The fingerprints with an increment that seems older than its set.
        self.clock_set_back: set[str] = set()
        self._destination = destination
        self._reads: dict[str, _Reads] = {}

    def refresh(self) -> None:
        objects, known = self._destination.bucket.objects, self.entries
        store = self._destination.open(objects)
        self.generations, self.names, self.entries = read_generations(store), [], {}
        for generation, document in list_all_sets(store, self.generations):
            self.names.append(name := document.name)
            if name in known and self._reads[name].is_current():
                self.entries[name] = known[name]
                continue
            self._reads[name] = _Reads(objects)
            with suppress(PerdureError):
                self.entries[name] = self._read(generation, document)

    def _read(self, generation: Generation, document: SnapshotSet) -> Entry:
        store = open_folder(self._destination.open(self._reads[document.name]), generation.folder)
        fingerprint, marks = document.fingerprint, frozenset[str]()
        for member in document.members:
            manifest = read_usable_manifest(store, member.partition, member.snapshot, fingerprint)
            for part in get_image(store, manifest):
                is_file = isinstance(part, bytes)
                marks |= find_marks([part] if is_file else rows_of([part]).values())
        points = [Point(document.state_ms, marks)]
        for number in count(document.log.number) if document.log else ():
            position = ChainPosition(document.log.chain, number)
            if (stored := store.get(increment_key(position))) is None:
                break
            increment = decode_increment(stored.content, position, fingerprint)
            self.points[fingerprint].update(_points_within(increment, marks))
            marks |= find_marks([zstandard.decompress(stored.content)])
            points.append(Point(increment.closed_ms, marks))
        self.points[fingerprint].update(points)
        if any(point.time_ms < document.state_ms for point in points):
            self.clock_set_back.add(fingerprint)
        return Entry(generation, document, points)


def _points_within(increment: Increment, marks: frozenset[str]) -> Iterator[Point]:
    for record in sorted(increment.records, key=lambda each: each.created_ms):
        marks |= find_marks([record.payload])
        yield Point(record.created_ms, marks)


def find_marks(contents: Iterable[bytes]) -> frozenset[str]:
    return frozenset(mark.decode() for mark in _MARK.findall(b" ".join(contents)))


class _Reads:
    """A view of the objects that remembers what was read, so that intact sets are read once."""

    def __init__(self, objects: Objects) -> None:
        self._objects = objects
        self._seen: dict[str, object] = {}

    def get(self, key: str) -> object:
        return self._seen.setdefault(key, self._objects.get(key))

    def is_current(self) -> bool:
        return all(self._objects.get(key) is seen for key, seen in self._seen.items())
