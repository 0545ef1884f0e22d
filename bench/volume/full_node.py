"""What a call costs a node whose tables are aged, expire, and are larger than its memory.

One partition stands for one of eight. Its rate of calls and its page cache are in proportion to
the invocations that it stores.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from bench.against import import_from
from bench.processes import ROOT, BenchFailed
from bench.systems.program import Program
from bench.volume.callers import Call, calling
from bench.volume.device import Volume, mount_volume
from bench.volume.fill import PROGRAM, folder_bytes, node_folder, table_files, tables_bytes
from bench.volume.model import CLOUD, UNLIMITED
from bench.volume.page_cache import PageCache, evict, page_cache
from bench.volume.rows import Row, Target
from bench.volume.run import Run, Side, running, take_turns

STORED = 125_000
_CALLS_PER_S = 7.2
_CACHE_BYTES = 49_000_000
_AGED_PERIODS = 2
_TURNOVER_SECONDS = 0.01 * STORED / _CALLS_PER_S
_EMPTY_CALLS_PER_S = 100
SETS_ON_REQUEST = ("interval=never", "log-interval=never", "records=unlimited")
_SET_SECONDS_MAX = 600
# The rows that `_Node.read_counters` reports, in order.
_PER_CALL = (
    ("Table writes per call", Target(0.7)),
    ("Reads per call", Target(0.35)),
    ("Read per call, kB", Target(0.1)),
    ("Page faults on the event loop per call", Target(0.5)),
    ("Written to the tables per call, kB", None),
    ("Log writes per call", None),
)


class _Figures(NamedTuple):
    """One release's results. ``rounds`` has the figures of ``_PER_CALL`` for each round."""

    rounds: list[list[float]]
    cache_megabytes: float
    set_megabytes: tuple[float, float]


class _Node(Program):
    """A node whose log has a volume of its own, and which takes sets only on request."""

    def __init__(self, tables: Volume, log: Volume, cache: PageCache, backup: Path) -> None:
        settings = (f"destination=file://{backup}", *SETS_ON_REQUEST)
        super().__init__(tables.path, PROGRAM, [f"snapshots.{each}" for each in settings])
        self.tables, self.log, self.cache, self.backup = tables, log, cache, backup

    def command(self) -> tuple[list[str], dict[str, str]]:
        command, environment = super().command()
        return self.cache.wrap(command), environment

    def read_counters(self) -> list[float]:
        tables = self.tables.read_traffic()
        return [
            tables.writes,
            tables.reads,
            tables.bytes_read / 1e3,
            self.measured[0].main_thread_faults(),
            tables.bytes_written / 1e3,
            self.log.read_traffic().writes,
        ]

    def take_set(self) -> int:
        """Takes a set, and returns the bytes that it has uploaded."""
        before, deadline = folder_bytes(self.backup), time.monotonic() + _SET_SECONDS_MAX
        self.administer("POST", "/perdure/snapshots")
        while json.loads(self.administer("GET", "/perdure/snapshots"))["is_taking"]:
            if time.monotonic() > deadline:
                raise BenchFailed(f"a set took more than {_SET_SECONDS_MAX} s")
            time.sleep(0.2)
        if (uploaded := folder_bytes(self.backup) - before) <= 0:
            raise BenchFailed(f"a set failed: {self.administer('GET', '/perdure/snapshots')!r}")
        return uploaded


def measure_ageing(run: Run) -> Iterator[Row]:
    ours, commit = ([tables_bytes(folder) / run.full_node.stored / 1e3] for folder in _age(run))
    yield Row("Aged tables per invocation, kB", ours, run.commit, commit)


def measure_full_node(run: Run) -> Iterator[Row]:
    """Measures both releases concurrently, because counts tolerate other load."""
    folders = _age(run)
    with ThreadPoolExecutor() as threads, ExitStack() as stack:
        pairs = zip(run.checkouts, folders, strict=True)
        nodes = [stack.enter_context(_start(run, *pair)) for pair in pairs]
        ours, commit = threads.map(partial(_measure, run), nodes)
    for index, (what, target) in enumerate(_PER_CALL):
        values, its_values = ([each[index] for each in side.rounds] for side in (ours, commit))
        yield Row(what, values, run.commit, its_values, target)
    yield Row("Page cache, MB", [ours.cache_megabytes], run.commit, [commit.cache_megabytes])
    uploads = (("the first set", None), ("a set after 1 % turnover", Target(0.2)))
    for index, (what, target) in enumerate(uploads):
        values, its_values = ([side.set_megabytes[index]] for side in (ours, commit))
        yield Row(f"Upload of {what}, MB", values, run.commit, its_values, target)


def measure_empty_node(run: Run) -> Iterator[Row]:
    def make_node(checkout: Path, folder: Path) -> Program:
        node = Program(folder, PROGRAM)
        node.environment = import_from(checkout)
        return node

    def measure(side: Side) -> float:
        server = side.system.measured[0]
        before_ns = server.cpu_ns()
        with calling(side.system.port, STORED, _EMPTY_CALLS_PER_S) as calls:
            time.sleep(run.size(2, 1))
        _check(calls)
        side.volume.settle()
        return (server.cpu_ns() - before_ns) / len(calls) / 1e6

    with ExitStack() as stack:
        sides = [stack.enter_context(run.start(partial(make_node, each))) for each in run.checkouts]
        take_turns(sides, 1, measure)  # to warm up
        ours, commit = take_turns(sides, run.size(12, 1), measure)
    yield Row("Server CPU per call on an empty node, ms", ours, run.commit, commit, Target(1.03))


def _age(run: Run) -> list[Path]:
    """Fills and ages each checkout's tables, or brings kept ones up to the present."""
    stored, parent = run.full_node
    folders = [parent / f"{name}-{stored}" for name in ("working-tree", run.commit)]
    command = [sys.executable, "-m", "bench.volume.fill", "--partitions=1", f"--stored={stored}"]
    command += [f"--rate={_CALLS_PER_S * stored / STORED}", f"--age={_AGED_PERIODS}"]

    def fill(checkout: Path, folder: Path) -> None:
        environment = os.environ | import_from(checkout)
        subprocess.run([*command, str(folder)], env=environment, cwd=ROOT, check=True)

    with ThreadPoolExecutor() as threads:
        for _ in range(2):  # The faster checkout falls behind while it waits for the other.
            list(threads.map(fill, run.checkouts, folders))
    return folders


@contextmanager
def _start(run: Run, checkout: Path, aged: Path) -> Iterator[_Node]:
    """Starts a node on a copy of the aged tables, whose pages keep their order."""
    with ExitStack() as stack:
        tables, log = (stack.enter_context(mount_volume(run.work)) for _ in range(2))
        shutil.copytree(aged / "data", tables.path / "data")
        evict(*table_files(tables.path))
        (log.path / "lost+found").rmdir()
        stack.enter_context(log.mount_at(node_folder(tables.path) / "wal"))
        backup = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=run.work)))
        node = _Node(tables, log, stack.enter_context(page_cache()), backup)
        node.environment = import_from(checkout)
        stack.enter_context(running(node))
        yield node


def _measure(run: Run, node: _Node) -> _Figures:
    stored = run.full_node.stored
    with calling(node.port, stored, _CALLS_PER_S * stored / STORED) as calls:
        for volume in (node.tables, node.log):
            volume.limit(CLOUD)
        with node.cache.limited(_CACHE_BYTES * stored // STORED):
            time.sleep(run.size(360, 5))  # The cache fills a page at a time.
            samples = [(len(calls), node.read_counters())]
            for _ in range(run.size(3, 1)):
                time.sleep(run.size(40, 15))
                samples.append((len(calls), node.read_counters()))
            cache_bytes = node.cache.size_bytes()
        node.tables.limit(UNLIMITED)
        next_set_at = time.monotonic() + run.size(_TURNOVER_SECONDS, 10)
        first = node.take_set()
        if time.monotonic() > next_set_at:
            raise BenchFailed("the first set took longer than the turnover")
        time.sleep(next_set_at - time.monotonic())
        second = node.take_set()
    _check(calls)
    rounds = [
        [(end - start) / (ended - begun) for start, end in zip(before, after, strict=True)]
        for (begun, before), (ended, after) in pairwise(samples)
    ]
    return _Figures(rounds, cache_bytes / 1e6, (first / 1e6, second / 1e6))


def _check(calls: Sequence[Call]) -> None:
    if statuses := [call.status for call in calls if call.status != 200]:
        raise BenchFailed(f"{len(statuses)} calls failed, with statuses {set(statuses)}")
