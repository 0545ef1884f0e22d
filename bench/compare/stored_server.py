"""A server that stores workflows on a modelled cloud volume of its own, across restarts."""

import json
import shutil
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from math import inf
from pathlib import Path

from bench.compare.turns import CROWD
from bench.loadgen import Generator, Load, Outcome
from bench.processes import BenchFailed
from bench.rounds import say
from bench.systems import SYSTEMS
from bench.systems.restate_sdk import SdkServer
from bench.volume.device import Volume, mount_volume
from bench.volume.page_cache import evict

STEPS = 3
_FILL_BATCH = 10_000  # about ten seconds between two progress reports
_VOLUME_SHARE_MAX = 0.8  # leaves room for the rounds' workflows, and for compactions
_DEADLINE_SECONDS = 300.0
_READ_BYTES = 1 << 20
_COUNT = (
    "SELECT count(*) AS stored FROM sys_invocation_status "
    "WHERE target_service_name = 'Flow' AND status = 'completed'"
)


class StoredServer:
    """A server that runs only inside ``running``. Its service keeps running in between."""

    def __init__(self, system: SdkServer, volume: Volume, generator: Generator) -> None:
        self.name = system.name
        self.volume = volume
        self.stored = 0
        """The number of workflows whose results the server has returned."""
        self._system = system
        self._generator = generator

    @contextmanager
    def running(self) -> Iterator[None]:
        """Starts the server with none of its files in the page cache, and stops it gracefully.

        Evicting the files of a running server would leave its mapped pages and its own caches.
        """
        self.evict_files()
        self._system.launch()
        if not self.stored:
            self._system.prepare()
        self._system.wait_first_result()
        self._call("/Bench/steps", CROWD)  # waits for the other partitions to start
        yield
        self._system.shut_down()

    def fill(self, count: int, seconds_max: float = inf) -> None:
        """Runs workflows until ``count`` are stored, the time is up or the volume is nearly full.

        Prints its progress.
        """
        started = time.monotonic()
        while self.stored < count:
            outcome = self.run_workflows(min(_FILL_BATCH, count - self.stored))
            seconds, disk = time.monotonic() - started, shutil.disk_usage(self.volume.path)
            say(
                f"filling {self.name}: {self.stored:,} of {count:,} after {seconds:.0f} s, "
                f"{outcome.rate:,.0f} a second, {disk.used / 1e6:,.0f} MB, "
                f"about {(count - self.stored) / outcome.rate:.0f} s left"
            )
            if seconds > seconds_max or disk.used > _VOLUME_SHARE_MAX * disk.total:
                return

    def run_workflows(self, count: int) -> Outcome:
        """Runs workflows with random keys through the ingress, and waits for their results."""
        outcome = self._call("/Flow/{random}/run", count)
        self.stored += count
        return outcome

    def check_stored(self) -> None:
        """Raises BenchFailed unless a scan of the server's tables finds every workflow."""
        url = f"http://127.0.0.1:{self._system.admin_port}/query"
        headers = {"content-type": "application/json", "accept": "application/json"}
        request = urllib.request.Request(url, json.dumps({"query": _COUNT}).encode(), headers)
        with urllib.request.urlopen(request, timeout=_DEADLINE_SECONDS) as response:
            counted = json.load(response)["rows"][0]["stored"]
        if counted != self.stored:
            raise BenchFailed(f"{self.name} stores {counted:,} workflows, not {self.stored:,}")

    def evict_files(self) -> None:
        """Removes the server's files from the page cache, except for pages that it has mapped."""
        for file in self._list_files():
            with suppress(FileNotFoundError):  # The server may delete a file in the meantime.
                evict(file)

    def cache_files(self) -> None:
        """Reads all of the server's files into the page cache."""
        for file in self._list_files():
            with suppress(FileNotFoundError), file.open("rb", buffering=0) as content:
                while content.read(_READ_BYTES):
                    pass

    def _list_files(self) -> list[Path]:
        return [each for each in self._system.data.rglob("*") if each.is_file()]

    def _call(self, path: str, count: int) -> Outcome:
        load = Load(self._system.port, path, b"%d" % STEPS, count, CROWD, "HTTP/1.1")
        outcome = self._generator.drive(load._replace(deadline_s=_DEADLINE_SECONDS))
        if outcome.failures:
            raise BenchFailed(f"{self.name}: {path} failed, with the statuses {outcome.statuses}")
        return outcome


@contextmanager
def open_server(name: str, work: Path, generator: Generator) -> Iterator[StoredServer]:
    """Mounts an empty volume for a system, on one of the loop devices in ``work``."""
    with mount_volume(work) as volume:
        system = SYSTEMS[name](volume.path)
        assert isinstance(system, SdkServer)
        try:
            yield StoredServer(system, volume, generator)
        finally:
            system.stop()
