"""A simulated node that is restarted by a script, and a store that does only what it is told."""

import asyncio
import shutil
from base64 import b64encode
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

from msgspec.structs import replace
from tests.simulation.harness.backup.bank import Account
from tests.simulation.harness.backup.catalog import find_marks
from tests.simulation.harness.backup.destination import Destination, reliable_store
from tests.simulation.harness.backup.drills import read_tables
from tests.simulation.harness.backup.history import History, require
from tests.simulation.harness.backup.node_process import NodeProcess
from tests.simulation.harness.backup.world import World

from perdure import App
from perdure.cluster.metadata.file_store import FileMetadata
from perdure.core.limits import INCREMENT_BYTES, INCREMENTS_WAITING_BYTES_MAX
from perdure.node.config.model import Config, SnapshotsConfig
from perdure.node.runtime import restore_setup, snapshot_setup
from perdure.node.snapshots.continuous import backup_queue
from perdure.node.snapshots.formats.snapshot_format import SnapshotSet
from perdure.server import first_start
from perdure.storage.data_directory import open_disk

KEYS = bytes(32), bytes(range(32))


class Restored(NamedTuple):
    marks: frozenset[str]
    registers: list[bytes]
    is_final: bool
    warnings: list[str]


class Node:
    """One run. Each method returns once the simulated time that it needs has passed."""

    def __init__(self, world: "Restarts", process: NodeProcess) -> None:
        self.process, self.store = process, process.store
        self._world = world

    @property
    def sets(self) -> list[SnapshotSet]:
        return self.process.components.snapshots.scheduler.sets

    def do(self, action: Coroutine[Any, Any, Any]) -> Any:
        return self.process.loop.run_until_complete(action)

    def wait(self, seconds: float = 3) -> None:
        self.do(asyncio.sleep(seconds))

    def work(self, padding: int = 0) -> None:
        mark = self._world.new_name("work")
        self.do(self.process.client.call(Account(mark).book, f"<{mark}>" + " " * padding))
        self._world.marks.add(mark)

    def take_set(self, *, seconds: float = 2) -> None:
        """Begins a scheduled set, which may still be unfinished afterwards."""
        self.process.loop.create_task(self.process.components.snapshots.scheduler.create("due"))
        self.wait(seconds)

    def stop(self) -> None:
        self.do(self.process.stop())


class Restarts(World):
    """Has the default settings. ``marks`` is the acknowledged work on the current disk."""

    def __init__(self, folder: Path) -> None:
        super().__init__(1, folder)
        self.destination = Destination(KEYS)
        self.marks: set[str] = set()
        self.disk = folder / "disk"
        self.disk.mkdir()
        self._folder = folder
        snapshots = SnapshotsConfig(destination=self._config.snapshots.destination)
        self._config = replace(self._config, snapshots=snapshots)

    @contextmanager
    def simulated(self) -> Iterator[None]:
        sizes = {
            "INCREMENT_BYTES": INCREMENT_BYTES,
            "INCREMENTS_WAITING_BYTES_MAX": INCREMENTS_WAITING_BYTES_MAX,
        }
        with self._simulated(), patch.multiple(backup_queue, **sizes):
            yield

    @contextmanager
    def node(
        self,
        *,
        hanging_writes: tuple[str, ...] = (),
        self_test_s: float = 0,
        read_only: bool = False,
        keys: tuple[bytes, ...] = (),
        **snapshots: Any,
    ) -> Iterator[Node]:
        """Starts the node, and finally kills it unless it has been stopped."""
        self.disk = self.copy_disk()  # A killed process may leave LMDB's files open.
        config = replace(self._configure(self.disk, keys, **snapshots), read_only=read_only)
        process = NodeProcess(self.dice, self.destination, History(), self.time)
        process.clock = type(process.clock)(process.loop, 0)
        process.store.latency_s_max = 0
        process.store.hang_writes(*hanging_writes)
        process.store.hang = "self-test/", self.time + self_test_s
        with process.running():
            node = Node(self, process)
            node.do(process.start(config, App(Account)))
            yield node
        self.time = process.loop.time() + 10

    def begin(self, **settings: Any) -> None:
        """Runs the node for the first time, until it has a set and some increments."""
        with self.node(**settings) as node:
            node.wait(5)
            for _ in range(3):
                node.work()
                node.wait(1.5)
            node.stop()

    def copy_disk(self) -> Path:
        return shutil.copytree(self.disk, self._folder / self.new_name("disk"))

    def keys_with(self, text: str) -> list[str]:
        return sorted(key for key in self.destination.bucket.objects if text in key)

    def lose(self, keys: list[str]) -> None:
        for key in keys:
            del self.destination.bucket.objects[key]

    def restore(self, keys: tuple[bytes, ...] = (), **how: Any) -> Restored:
        config = self._configure(self._folder / self.new_name("restored"), keys)
        cluster = replace(config.cluster, restore_from=config.snapshots.destination, **how)
        store = reliable_store(dict(self.destination.bucket.objects))
        with (
            patch.object(snapshot_setup, "_open_destination", lambda *_: store),
            patch.object(restore_setup, "log") as log,
        ):
            first_start._restore(replace(config, cluster=cluster), lambda _: None)
        _, tables = read_tables(folder := config.base_dir / config.node_name)
        return Restored(
            find_marks(value for rows in tables for value in rows.values()),
            [each.value for each in FileMetadata(open_disk(folder)).current().values()],
            log.report.call_args.kwargs["is_final"],
            [each.kwargs["reason"] for each in log.warning.call_args_list],
        )

    def check_restore(self, keys: tuple[bytes, ...] = ()) -> Restored:
        """Checks that a restore has exactly the current disk's work, and gives no warning."""
        restored = self.restore(keys)
        require(restored.marks == self.marks, "one-history", f"{restored.marks} isn't {self.marks}")
        require(not restored.warnings, "one-history", f"the restore warns: {restored.warnings}")
        return restored

    def _configure(self, disk: Path, keys: tuple[bytes, ...], **settings: Any) -> Config:
        key_file = self._folder / self.new_name("keys")
        key_file.write_bytes(b"\n".join(map(b64encode, keys)))
        snapshots = replace(self._config.snapshots, key_file=key_file if keys else None, **settings)
        return replace(self._config, base_dir=disk, snapshots=snapshots)
