"""Simulates a node with continuous backup that is killed, stopped and loses its disk.

Run ``python -m tests.simulator.backup.simulation 0 500`` to list the failing seeds in a range, or
pass a single seed to see its log.
"""

import logging
import random
import shutil
import sys
from base64 import b64encode
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from unittest.mock import patch

import lmdb
from msgspec.structs import replace
from tests.simulator.backup.bank import Bank
from tests.simulator.backup.destination import Destination, Objects, reliable_store
from tests.simulator.backup.drills import Drills, read_tables
from tests.simulator.backup.history import History, require
from tests.simulator.backup.life import Life
from tests.simulator.product.manifests import cached_schemas

from perdure.core import entropy, structured_logging
from perdure.core.errors import SnapshotForeign
from perdure.embed import embedded_node
from perdure.node.config.invoker_settings import InvokerConfig
from perdure.node.config.model import Config, SnapshotsConfig, WorkerConfig
from perdure.node.snapshots import backup_queue, log_replay, log_tail
from perdure.node.snapshots.backup_queue import BackupQueue
from perdure.storage import disk

_LIVES = 3


class BackupSimulation:
    """The machine, the bucket and the clients' knowledge in one seed."""

    def __init__(self, seed: int, folder: Path) -> None:
        dice = self.dice = random.Random(seed)
        keys = [dice.randbytes(32)] if dice.random() < 0.3 else []
        (folder / "keys").write_bytes(b"".join(map(b64encode, keys)))
        self.destination = Destination(keys)
        self.history = History()
        self.bank = Bank(lambda: self._life.process.connect())
        self.happened = Counter[str]()
        self.time = 0.0
        self.erasing: str | None = None
        self.erased: list[str] = []
        self._numbers = count()
        self._restored_from: Objects | None = None
        self._config = Config(
            base_dir=folder / "disk",
            node_name="node",
            worker=WorkerConfig(partition_count=dice.choice((2, 2, 3))),
            invoker=InvokerConfig(background_check=False),  # it needs real processes
            snapshots=SnapshotsConfig(
                destination=(folder / "unused").as_uri(),
                key_file=folder / "keys" if keys else None,
                interval_ms=dice.choice((10_000, 900_000, 900_000, None)),
                records=dice.choice((40, 100_000)),
                retain=dice.choice((1, 2, 2, 3)),
            ),
        )
        drill = replace(self._config, base_dir=folder / "drill")
        self._drills = Drills(drill, self.destination, self.history, dice, self.happened)

    def run(self) -> None:
        dice, waiting = self.dice, self.destination.bucket.waiting
        with self._simulated():
            for _ in range(_LIVES):
                ending = dice.choice(("kill", "kill", "stop"))
                self._run_life(ending, dice.choice((100, 1000, 1000, 1000, 1000, 4000, None)))
                if self._run_drills() and dice.random() < 0.5:
                    self._lose_disk()
            while waiting:
                waiting.pop()()
            self._run_life("completion", 1000)
            self._run_drills()

    def new_name(self, kind: str) -> str:
        return f"{kind}-{next(self._numbers)}"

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

    @contextmanager
    def _simulated(self) -> Iterator[None]:
        dice, abandon_chain = self.dice, BackupQueue.abandon_chain

        def overflow(queue: BackupQueue) -> None:
            self._life.on_overflow()
            abandon_chain(queue)

        size, waiting = dice.choice(((1 << 23, 1 << 26), (1500, 1 << 26), (1500, 8_000)))
        with (
            patch.multiple(
                backup_queue, INCREMENT_BYTES=size, INCREMENTS_WAITING_BYTES_MAX=waiting
            ),
            patch.object(BackupQueue, "abandon_chain", overflow),
            patch.object(log_replay, "MEMTABLE_FLUSH_BYTES", dice.choice((20_000, 1 << 23))),
            patch.object(log_tail, "start_thread", lambda _, job: job()),
            patch.object(entropy, "os", SimpleNamespace(urandom=dice.randbytes)),
            patch.object(entropy.SystemEntropy, "_pool", iter([])),
            patch.object(embedded_node, "_NUMBERS", count(1)),
            patch.dict(embedded_node.local_servers),
            # A killed process loses nothing that it has written, so syncs would only cost time.
            patch.object(disk, "sync_descriptor", lambda *_, **__: None),
            patch.object(lmdb, "open", partial(lmdb.open, sync=False)),
            cached_schemas(),
        ):
            yield


def run_seed(seed: int) -> BackupSimulation:
    with TemporaryDirectory() as folder:
        simulation = BackupSimulation(seed, Path(folder))
        simulation.run()
    return simulation


def main(first: int, end: int | None = None) -> int:
    if end is None:
        structured_logging.configure("info", "compact")
        print(dict(run_seed(first).happened))
        return 0
    logging.disable()
    happened = Counter[str]()
    for seed in range(first, end):
        try:
            happened += run_seed(seed).happened
        except Exception as error:
            happened["failed seeds"] += 1
            print(f"seed {seed}: {error!r}", flush=True)
    print(dict(happened))
    return int("failed seeds" in happened)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
