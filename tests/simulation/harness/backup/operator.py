"""An operator who starts old and cloned disks, restores the wrong set, and loses objects."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace
from tests.simulation.harness.backup.catalog import Entry, find_marks
from tests.simulation.harness.backup.destination import Objects, reliable_store
from tests.simulation.harness.backup.drills import read_tables
from tests.simulation.harness.backup.history import require
from tests.simulation.harness.backup.retention import DAY_S, Retention
from tests.simulation.harness.backup.shift import Shift
from tests.simulation.harness.backup.world import World
from tests.simulation.harness.node.simulated_node import Violation

from perdure.core.entropy import SystemEntropy
from perdure.core.errors import SnapshotDamaged, SnapshotForeign, SnapshotNotFound
from perdure.core.structured_logging import logger
from perdure.node.config.model import Config
from perdure.node.runtime import snapshot_setup
from perdure.node.snapshots.restore.restore import find_backup
from perdure.node.split.snapshot_split import SplitTarget, split_set
from perdure.server import first_start
from perdure.storage.data_directory import MARKER, PARTITIONS_FOLDER

log = logger("operator")

_SHIFTS = 4
_HABITS = ("pin", "erase", "lose_objects", "disturb_store")


class OperatorSimulation(World):
    """One seed. It enables only some kinds of mistake, so that they don't hide each other."""

    def __init__(self, seed: int, folder: Path) -> None:
        super().__init__(seed, folder)
        dice = self.dice
        self.retention = Retention(self.destination, self._config.snapshots.retain, self.happened)
        self.habits = [habit for habit in _HABITS if dice.random() < 0.45]
        self.has_clones = dice.random() < 0.25
        self.erasures_left = dice.choice((1, 1, 2))
        self.shelf: list[Path] = []  # Disks that shouldn't be started again.
        # Whether no other disk has run since the current one was created or restored.
        self.is_owner = True
        self._catalog = self.retention.catalog
        self._violation: Violation | None = None
        self._disk = folder / "disk"
        self._disk.mkdir()
        self.destination.bucket.on_change = self.keeping_violation()(self.retention.check)

    @property
    def accident_count(self) -> int:
        return self.happened["losses"] + self.happened["clones"]

    def run(self) -> None:
        dice = self.dice
        restores = [self._restore_newest, self._restore_any_set, self._rewind, self._split]
        restarts = [self._start_old_disk, self._start_old_disk, self._wait, lambda: None]
        choices = dice.choice((restores, restarts, restores + restarts, restores + restarts))
        with self._simulated():
            for number in range(_SHIFTS):
                if number:
                    dice.choice(choices)()
                self._disk = self.run_node(self._disk)
            self._restore_newest()
            self._rewind()
            self.raise_violation()

    def run_node(self, disk: Path, *, is_clone: bool = False) -> Path:
        self.note("starts", disk.name)
        shift = Shift(self, disk)
        try:
            return shift.run(is_clone=is_clone)
        except SnapshotForeign as error:
            marker = (disk / self._config.node_name / MARKER).read_text()
            is_replaced = self._catalog.generations[0].fingerprint not in marker
            require(is_replaced and not (self.is_owner or shift.has_started), "serves", str(error))
            self.note("refused starts")
            return disk

    def config_for(self, disk: Path) -> Config:
        config = self._config
        partitions = list((disk / config.node_name / PARTITIONS_FOLDER).glob("[0-9]"))
        count = len(partitions) or config.worker.partition_count
        return replace(config, base_dir=disk, worker=replace(config.worker, partition_count=count))

    def new_folder(self) -> Path:
        return self._disk.with_name(self.new_name("disk"))

    def note(self, event: str, detail: object = "") -> None:
        self.happened[event] += 1
        log.info("operator", action=event, detail=str(detail))

    @contextmanager
    def keeping_violation(self) -> Iterator[None]:
        """Saves a violation for later, because the node would catch it and carry on."""
        try:
            yield
        except Violation as violation:
            self.note("violations", violation)
            self._violation = self._violation or violation

    def raise_violation(self) -> None:
        if self._violation is not None:
            raise self._violation

    def lose_objects(self) -> None:
        """Empties the destination, or removes one object or all objects of one kind."""
        keys = sorted(self.destination.bucket.objects)
        text = self.dice.choice(("", "packs/", "sets/", *self.dice.choices(keys or [""], k=3)))
        self.note("losses", text or "everything")
        self.retention.lose([key for key in keys if text in key])

    def _wait(self) -> None:
        self.note("long waits")
        self.time += self.dice.choice((1, 6.9, 7.1, 7.1)) * DAY_S

    def _start_old_disk(self) -> None:
        if self.shelf:
            self.note("old disks")
            self.deliver_late_writes()
            self._replace_disk(self.dice.choice((self.shelf[-1], self.dice.choice(self.shelf))))
            self.is_owner = False

    def _restore_newest(self) -> None:
        self.deliver_late_writes()
        names, entries = self._catalog.names, self._catalog.entries
        if names and names[0] in entries:
            self._restore([entries[names[0]].marks])

    def _restore_any_set(self) -> None:
        if entry := self._choose_set():
            self.note("named restores", entry.document.name)
            self._restore([entry.points[0].marks], restore_set=entry.document.name)

    def _rewind(self) -> None:
        """Restores to a time around a saved state, in any generation."""
        if (entry := self._choose_set()) is None:
            return
        document, points = entry.document, entry.points
        until_ms = self.dice.choice(points).time_ms + self.dice.choice((-1, 0, 0, 400, 3000))
        saved = self._catalog.points[document.fingerprint]
        earlier = [point.marks for point in saved if point.time_ms <= until_ms]
        # A lost state can't always be told from one that was never saved.
        has_losses = self.happened["losses"] > 0
        is_retained = points[0].time_ms <= until_ms <= points[-1].time_ms and not has_losses
        self.note("rewinds", f"{document.name} to {until_ms}")
        try:
            with patch.object(first_start, "log", wraps=first_start.log) as restore_log:
                marks = self._restore(earlier, restore_set=document.name, restore_until=until_ms)
        except (SnapshotNotFound, SnapshotDamaged) as error:
            require(not is_retained, "exact-restore", str(error))
            self.note("rewinds refused")
            return
        if missing := frozenset().union(*earlier) - marks:
            is_ambiguous = has_losses or document.fingerprint in self._catalog.clock_set_back
            is_excused = is_ambiguous or (restore_log.warning.called and not is_retained)
            require(is_excused, "exact-restore", f"the rewind left out {sorted(missing)}")

    def _split(self) -> None:
        """Splits a set into another bucket, and restores it with the usual destination."""
        if (entry := self._choose_set()) is None or len(entry.document.members) > 3:
            return
        self.note("splits", entry.document.name)
        destination, objects = self.destination, Objects()
        backup = find_backup(destination.open(destination.bucket.objects), entry.document.name)
        target = SplitTarget(
            store=destination.open(objects),
            partition_count=2 * len(entry.document.members),
            work_folder=self._disk.parent,
        )
        split_set(backup.store, backup.document, target, SystemEntropy(), lambda _: None)
        self._restore([entry.points[0].marks], objects)

    def _choose_set(self) -> Entry | None:
        self.deliver_late_writes()
        entries = list(self._catalog.entries.values())
        return self.dice.choice(entries) if entries else None

    def _restore(
        self, expected: list[frozenset[str]], source: Objects | None = None, **how: Any
    ) -> frozenset[str]:
        """Restores as a container does, confirming any loss. Returns one of ``expected``."""
        config, disk = self._config, self.new_folder()
        url = config.snapshots.destination
        buckets = {url: self.destination.bucket.objects, f"{url}-split": source}
        cluster = replace(
            config.cluster,
            restore_from=f"{url}-split" if source else url,
            restore_discard=self._catalog.names[0],
            **how,
        )
        with patch.object(
            snapshot_setup,
            "_open_destination",
            lambda settings, *_: reliable_store(buckets[settings.destination]),
        ):
            first_start._restore(replace(config, base_dir=disk, cluster=cluster), lambda _: None)
        _, tables = read_tables(disk / config.node_name)
        marks = find_marks(value for rows in tables for value in rows.values())
        require(marks in expected, "exact-restore", f"restored {sorted(marks)}, not {expected}")
        self.note("restores")
        self._replace_disk(disk)
        self.is_owner = True
        return marks

    def _replace_disk(self, disk: Path) -> None:
        self.shelf.append(self._disk)
        self._disk = disk
