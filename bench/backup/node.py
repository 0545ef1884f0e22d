"""A node that backs up to the benchmark's store, and what the measurements have in common."""

import json
import shutil
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import NamedTuple, TypeVar
from uuid import uuid4

from bench.backup.store import Store
from bench.intervals import Verdict
from bench.loadgen import Generator, Load, Outcome
from bench.processes import BenchFailed
from bench.systems.program import Program

_DEADLINE_SECONDS = 600

N = TypeVar("N", bound="Node")


class Row(NamedTuple):
    """A line of the report. A row without a target is for information."""

    what: str
    measured: str
    target: str = ""
    verdict: Verdict = Verdict.MET


class Node(Program):
    """``perdure up`` with one worker and a destination of its own."""

    def __init__(self, run: "Run", *options: str) -> None:
        super().__init__(Path(tempfile.mkdtemp(dir=run.folder)), "bench.apps.backup_app")
        self.environment = run.store.new_destination()
        self._generator = run.generator
        self._options = options

    def _arguments(self) -> list[str]:
        return [*super()._arguments(), *self._options]

    def start(self) -> None:
        self.launch()
        self.prepare()
        self.wait_first_result()

    def shut_down(self) -> None:
        """Stops the node cleanly, allowing it time to complete its backup."""
        self.measured[0].stop(timeout_s=_DEADLINE_SECONDS)
        self.measured.clear()

    def restore(self) -> None:
        """Deletes the stopped node's data, and starts it from its backup."""
        shutil.rmtree(self.folder / "data")
        destination = self.environment["PERDURE_SNAPSHOTS__DESTINATION"]
        self.environment["PERDURE_CLUSTER__RESTORE_FROM"] = destination
        self.start()

    def add(self, key: int, amount: int) -> int:
        """Adds to a counter, and returns its total."""
        url = f"http://127.0.0.1:{self.port}/Counter/{key}/add"
        request = urllib.request.Request(url, b"%d" % amount, {"content-type": "application/json"})
        with urllib.request.urlopen(request, timeout=60) as response:
            return int(response.read())

    def load(self, seconds: float, clients: int) -> Outcome:
        """Makes three-step calls as fast as the node responds."""
        return self._drive(
            Load(self.port, "/Bench/steps", b"3", sys.maxsize, clients, seconds_max=seconds)
        )

    def fill(self, megabytes: int, row_bytes: int) -> None:
        """Writes random data to the log and the tables."""
        body = json.dumps({"count": 1_000_000 // row_bytes, "size": row_bytes}).encode()
        key = f"{uuid4()}-{{n}}"  # spreads the calls over all partitions
        self._drive(Load(self.port, "/Bench/fill", body, megabytes, 4, idempotency_key=key))

    def take_set(self) -> None:
        self.administer("POST", "/perdure/snapshots")
        while json.loads(self.administer("GET", "/perdure/snapshots"))["is_taking"]:
            time.sleep(0.5)

    def backup_lag_s(self) -> float:
        """Returns the age of the oldest change that can't be restored, as the node reports it."""
        return int(json.loads(self.administer("GET", "/perdure/snapshots"))["backup_lag_ms"]) / 1000

    def wait_backed_up(self) -> float:
        """Waits until everything so far can be restored. Returns how many seconds that took."""
        started = time.perf_counter()
        while self.backup_lag_s():
            if time.perf_counter() - started > _DEADLINE_SECONDS:
                raise BenchFailed(f"the backup didn't catch up within {_DEADLINE_SECONDS} s")
            time.sleep(0.1)
        return time.perf_counter() - started

    def _drive(self, load: Load) -> Outcome:
        outcome = self._generator.drive(load._replace(deadline_s=_DEADLINE_SECONDS))
        if outcome.failures:
            raise BenchFailed(f"calls to {load.path} failed, with statuses {outcome.statuses}")
        return outcome


class Run(NamedTuple):
    """What a measurement needs. ``scale`` multiplies all sizes, durations and repetitions."""

    folder: Path
    store: Store
    generator: Generator
    scale: float

    def size(self, full: int) -> int:
        return max(round(full * self.scale), 1)

    def node(self, *options: str) -> AbstractContextManager[Node]:
        return self.open(Node(self, *options))

    @contextmanager
    def open(self, node: N) -> Iterator[N]:
        """Yields a node that hasn't started yet, and removes it afterwards."""
        try:
            yield node
        except (BenchFailed, OSError):
            for process in node.measured:
                print(process.log.read_text(errors="replace")[-2000:], file=sys.stderr)
            raise
        finally:
            node.stop()
            shutil.rmtree(node.folder)
