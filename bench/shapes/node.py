"""A running server with the handlers of ``bench/apps/shapes_app.py``, and the means to load it."""

import json
import math
import os
import shutil
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

from bench.footprint import Usage, disk_mb, read_usage
from bench.loadgen import Generator, Load
from bench.processes import ROOT, BenchFailed
from bench.shapes.stalls import Stalls
from bench.systems.program import Program, ProgramInCluster, ReferenceProgram
from bench.workloads import wait_idle

PROGRAM = ROOT / "bench" / "apps" / "shapes_app.py"
STARTED, FINISHED = 1, 2
"""The marks that the program's handlers write."""
_BATCH = 10_000
_PROGRESS_SECONDS = 15
_STALL_SECONDS = 600

Server = Program | ReferenceProgram


class Node:
    """perdure or the reference server, with a data directory of its own."""

    def __init__(self, system: Server, generator: Generator) -> None:
        self.system = system
        self.marks = system.folder / "marks"
        self._generator = generator
        self._started = self._reported = time.perf_counter()

    def usage(self) -> Usage:
        return read_usage(self.system)

    def idle_usage(self) -> Usage:
        wait_idle(self.system)
        return self.usage()

    def disk_mb(self, pattern: str = "*") -> float:
        return disk_mb(self.system.data, pattern)

    def call(self, path: str, argument: object = None, timeout_s: float = _STALL_SECONDS) -> Any:
        return _fetch(f"http://127.0.0.1:{self.system.port}{path}", "POST", argument, timeout_s)

    def administer(self, method: str, path: str, body: object = None) -> Any:
        url = f"http://127.0.0.1:{self.system.admin_port}{path}"
        return _fetch(url, method, body, _STALL_SECONDS)

    def load(self, path: str, numbers: range, body: str = "{n}", clients: int = 100) -> None:
        """Sends a request for each number, which replaces ``{n}`` in the path and the body."""
        for first in numbers[::_BATCH]:
            count = min(_BATCH, numbers.stop - first)
            load = Load(self.system.port, path, body.encode(), count, clients, first=first)
            outcome = self._generator.drive(load._replace(deadline_s=_STALL_SECONDS))
            if outcome.failures:
                raise BenchFailed(f"requests to {path} failed, with statuses {outcome.statuses}")
            self.report_progress(f"{first + count:,} of {numbers.stop:,} sent")

    def warm_up(self) -> None:
        self.load("/Other/ping", range(200), clients=10)

    def count(self, mark: int) -> int:
        return self.marks.read_bytes().count(mark)

    def wait_marked(self, mark: int, count: int, seconds_max: float = math.inf) -> int:
        """Waits until ``count`` invocations have a mark, or time is up. Returns how many have it.

        Raises:
            BenchFailed: If the number stops rising.
        """
        started = changed = time.perf_counter()
        previous = 0
        while (found := self.count(mark)) < count and time.perf_counter() - started < seconds_max:
            if found > previous:
                previous, changed = found, time.perf_counter()
            if time.perf_counter() - changed > _STALL_SECONDS:
                raise BenchFailed(f"no progress after {found:,} of {count:,} invocations")
            self.report_progress(f"waiting for {count:,}")
            time.sleep(0.02 + count / 2e6)  # counting takes longer as the file grows
        return found

    def wait_until(self, is_done: Callable[[], bool], activity: str) -> None:
        while not is_done():
            self.report_progress(activity)
            time.sleep(0.1)

    def report_progress(self, activity: str) -> None:
        """Prints a line, unless the previous one is recent."""
        self.system.measured[0].check_running()
        if time.perf_counter() - self._reported < _PROGRESS_SECONDS:
            return
        self._reported = time.perf_counter()
        marked = f"{self.count(STARTED):,} waiting, {self.count(FINISHED):,} finished"
        seconds = self._reported - self._started
        print(f"  {seconds:.0f} s: {activity}; {marked}; {self.usage()}", flush=True)

    def stop_worker(self) -> None:
        """Leaves the server running without a worker, until ``crash``."""
        self.system.shut_down()
        program, self.system.program = self.system.program, None
        self.system.launch()
        self.system.program = program

    def crash(self) -> float:
        """Kills the server and restarts it with a worker. Returns the seconds to the first result,
        which is infinite if there is none within ten minutes."""
        self.system.kill()
        started = self.system.spawn().started_at
        while time.perf_counter() - started < _STALL_SECONDS:
            with suppress(OSError):  # not ready yet
                self.call("/Other/ping", 0)
                return time.perf_counter() - started
            self.report_progress("restarting")
            time.sleep(0.01)
        return math.inf


class Nodes:
    """Starts nodes of one system. ``due_in_s`` overrides the estimated due time of sleepers.

    ``stalls`` receives the stalls of each node, from the end of its warm-up until it is removed.
    """

    def __init__(
        self,
        folder: Path,
        generator: Generator,
        system: type[Server],
        due_in_s: float | None,
        stalls: Stalls | None = None,
    ) -> None:
        self.folder = folder
        self.due_in_s = due_in_s
        self.generator = generator
        self.is_cluster = system is ProgramInCluster
        self._system = system
        self._stalls = stalls

    def take_stalls(self) -> dict[str, float]:
        """Returns the longest stalls since the previous call. Call it to exclude preparations."""
        return self._stalls.take() if self._stalls else {}

    def crash(self, node: Node) -> float:
        """Calls ``node.crash``, and counts the server's stalls in the meantime separately."""
        with self._stalls.restarting() if self._stalls else nullcontext():
            return node.crash()

    def using(self, system: type[Server]) -> "Nodes":
        """Returns nodes of another system, whose stalls don't count."""
        return Nodes(self.folder, self.generator, system, self.due_in_s)

    @contextmanager
    def start(
        self,
        *settings: str,
        extra_services: int = 0,
        program: Path | str = PROGRAM,
        environment: Mapping[str, str] = {},
        is_warm: bool = True,
        worker_options: Sequence[str] = (),
    ) -> Iterator[Node]:
        """Starts a node, and removes it afterwards. The program must serve ``Other/ping``."""
        folder = Path(tempfile.mkdtemp(dir=self.folder))
        system = self._system(folder, program, settings)
        system.environment = {"BENCH_URL": f"http://127.0.0.1:{system.port}", **environment}
        if worker_options:
            assert isinstance(system, Program), "only perdure starts its own workers"
            system.worker_options = worker_options
        node = Node(system, self.generator)
        node.marks.touch()
        outer = os.environ.copy()  # another node may be running, and may be restarted later
        os.environ.update(BENCH_MARKS=str(node.marks), BENCH_EXTRA_SERVICES=str(extra_services))
        if self._stalls:
            os.environ.update(self._stalls.prepare(folder / "stalls"))
        try:
            system.launch()
            system.prepare()
            if is_warm:
                node.warm_up()
            with self._stalls.watch(folder / "stalls") if self._stalls else nullcontext():
                yield node
        finally:
            system.stop()
            shutil.rmtree(folder)
            os.environ.clear()
            os.environ.update(outer)


def _fetch(url: str, method: str, body: object, timeout_s: float) -> Any:
    content = None if body is None else json.dumps(body).encode()
    headers = {"content-type": "application/json"} if content else {}
    request = urllib.request.Request(url, content, headers, method=method)
    with urllib.request.urlopen(request, timeout=timeout_s) as response:
        return json.loads(response.read() or "null")
