"""Simulates a node with continuous backup that is killed, stopped and loses its disk.

Run ``python -m tests.simulation.harness.backup.simulation 0 500`` to list the failing seeds in a
range, or pass a single seed to see its log. Even seeds run ``operator.py`` instead: ``0 500 2``
selects them.
"""

import logging
import shutil
import sys
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

from msgspec.structs import replace
from tests.simulation.harness.backup.bank import Bank
from tests.simulation.harness.backup.destination import Objects, reliable_store
from tests.simulation.harness.backup.drills import Drills, read_tables
from tests.simulation.harness.backup.history import History, require
from tests.simulation.harness.backup.life import Life
from tests.simulation.harness.backup.operator import OperatorSimulation
from tests.simulation.harness.backup.world import World

from perdure.core import structured_logging
from perdure.core.errors import SnapshotForeign
from perdure.node.snapshots.continuous.backup_queue import BackupQueue

_LIVES = 3


class BackupSimulation(World):
    """The machine, the bucket and the clients' knowledge in one seed."""

    def __init__(self, seed: int, folder: Path) -> None:
        super().__init__(seed, folder)
        self.history = History()
        self.bank = Bank(lambda: self._life.process.connect())
        self.erasing: str | None = None
        self.erased: list[str] = []
        self._restored_from: Objects | None = None
        drill = replace(self._config, base_dir=folder / "drill")
        self._drills = Drills(drill, self.destination, self.history, self.dice, self.happened)

    def run(self) -> None:
        dice, abandon_chain = self.dice, BackupQueue.abandon_chain

        def overflow(queue: BackupQueue) -> None:
            self._life.on_overflow()
            abandon_chain(queue)

        with self._simulated(), patch.object(BackupQueue, "abandon_chain", overflow):
            for _ in range(_LIVES):
                ending = dice.choice(("kill", "kill", "stop"))
                self._run_life(ending, dice.choice((100, 1000, 1000, 1000, 1000, 4000, None)))
                if self._run_drills() and dice.random() < 0.5:
                    self._lose_disk()
            self.deliver_late_writes()
            self._run_life("completion", 1000)
            self._run_drills()

    def _run_life(self, ending: str, interval_ms: int | None) -> None:
        snapshots = replace(self._config.snapshots, log_interval_ms=interval_ms)
        life = self._life = Life(self, replace(self._config, snapshots=snapshots))
        try:
            if ending == "completion":
                life.process.run(life.run_to_completion())
            else:
                life.process.run(life.run_with_faults(is_stopped=ending == "stop"))
        except SnapshotForeign:
            if self._restored_from in (None, self.destination.bucket.objects):
                raise
            self._lose_disk()  # A late write made the old node seem alive, so restore again.
            self._run_life(ending, interval_ms)
            return
        self.destination.check_writes()
        self.happened[ending] += 1
        self.time, self._restored_from = life.process.loop.time() + 1, None
        self._use_copy_of(self._config.base_dir)

    def _run_drills(self) -> bool:
        """Restores the last life's samples, and returns whether there is a backup."""
        for sample in self._life.samples:
            restored = self._drills.check(sample, self.destination.bucket.objects)
        if "clean-stop" in sample.promised:
            _, tables = read_tables(self._config.base_dir / self._config.node_name)
            require(restored.tables == tables, "replay-matches", "the stopped node has other rows")
        return restored is not None

    def _lose_disk(self) -> None:
        self._restored_from = dict(self.destination.bucket.objects)
        restored = self._drills.restore(reliable_store(self._restored_from))
        self.history.rewind(self.history.locate(restored.state))
        self._use_copy_of(self._drills.config.base_dir)
        self.happened["lost disks"] += 1

    def _use_copy_of(self, folder: Path) -> None:
        """Moves the node, because a killed process may leave LMDB's files open."""
        copy = shutil.copytree(folder, folder.with_name(self.new_name("disk")))
        self._config = replace(self._config, base_dir=copy)


def run_seed(seed: int) -> World:
    with TemporaryDirectory() as folder:
        simulation = (BackupSimulation if seed % 2 else OperatorSimulation)(seed, Path(folder))
        simulation.run()
    return simulation


def main(first: int, end: int | None = None, step: int = 1) -> int:
    if end is None:
        structured_logging.configure("info", "compact")
        print(dict(run_seed(first).happened))
        return 0
    logging.disable()
    happened = Counter[str]()
    for seed in range(first, end, step):
        try:
            happened += run_seed(seed).happened
        except Exception as error:
            happened["failed seeds"] += 1
            print(f"seed {seed}: {error!r}", flush=True)
    print(dict(happened))
    return int("failed seeds" in happened)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
