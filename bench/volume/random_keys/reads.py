"""What sorted runs cost lists, searches, sets and SQL, compared with a checkout that has none.

A node with one partition stands for one of eight. Both sides have the same rows, and this checkout
has as many runs as it ever does. Every round gets new processes and a new copy of the tables.
"""

import json
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import median

from bench.against import import_from
from bench.processes import BenchFailed
from bench.systems.program import Program
from bench.tables import open_store
from bench.volume.fill import folder_bytes, table_files
from bench.volume.full_node import SETS_ON_REQUEST
from bench.volume.random_keys.caching import cached_tables
from bench.volume.random_keys.child import call_in
from bench.volume.random_keys.comparison import Comparison
from bench.volume.random_keys.nodes import create_data, flush, query
from bench.volume.random_keys.runs import read_runs_in
from bench.volume.random_keys.tables import State, Tables, provide_tables
from bench.volume.rows import Row, Target
from bench.volume.run import DEADLINE_SECONDS, PROGRAM, take_turns
from perdure.engine.tables.keys import after_prefix, key_range

_REPEAT_SECONDS = 0.1
_WALKED_OBJECTS = 5_000
_PAGES = 4
_Read = Callable[[Program, str], object]
"""Gets a node and a random key. Repeating a request would find the runs' chunks already decoded."""


def list_tables(run: Comparison) -> list[Tables]:
    return [Tables(run.stored, State.MOST_RUNS), Tables(run.stored, State.REWRITTEN)]


def measure_reads(run: Comparison) -> Iterator[Row]:
    folders = provide_tables(run.kept, *list_tables(run))
    sides = list(zip(run.checkouts, folders, strict=True))
    rounds, run_counts = [], []
    for number in range(run.count_rounds()):
        order = -1 if number % 2 else 1
        with ExitStack() as stack:
            nodes = [_start(run, *side, stack) for side in sides[::order]]
            rounds.append({what: _time(nodes, read)[::order] for what, (read, _) in _READS.items()})
            (file,) = table_files(nodes[::order][0].folder)
            run_counts.append(read_runs_in(file.parent).number)
    for what, (_, ratio_max) in _READS.items():
        ours, baseline = zip(*(each[what] for each in rounds), strict=True)
        yield Row(f"{what}, ms", ours, run.commit, baseline, Target(ratio_max))
    walks = take_turns(sides, run.count_rounds(), lambda side: call_in(side[0], _walk, side[1]))
    yield Row("`next_object`, µs", walks[0], run.commit, walks[1], Target(100, is_ratio=False))
    yield Row("Runs at the end of a round", run_counts)
    yield Row("Weight of the runs, rows", [read_runs_in(folders[0]).weight])


def _start(run: Comparison, checkout: Path, tables: Path, stack: ExitStack) -> Program:
    """Starts a node without calling it, because a call could cause a merge or a drain."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=run.work)))
    create_data(run.kept, tables, folder, partitions=1)
    (folder / "backup").mkdir()
    snapshots = (f"destination=file://{folder / 'backup'}", *SETS_ON_REQUEST)
    settings = ["worker.partition-count=1", *(f"snapshots.{each}" for each in snapshots)]
    node = Program(folder, PROGRAM, settings)
    node.environment = import_from(checkout)
    stack.callback(node.stop)
    node.launch()
    node.prepare()
    stack.enter_context(cached_tables(folder))
    flush(node)  # The first query imports the SQL engine.
    return node


def _time(nodes: Sequence[Program], read: _Read) -> list[float]:
    """Returns each node's median duration in ms. Quick reads are repeated, in turns."""
    durations: list[list[float]] = [[] for _ in nodes]
    while sum(durations[0]) < _REPEAT_SECONDS:
        results, key = [], os.urandom(16).hex()
        for node, seconds in zip(nodes, durations, strict=True):
            started = time.perf_counter()
            results.append(read(node, key))
            seconds.append(time.perf_counter() - started)
        if not results[0] or results[0] != results[1]:
            raise BenchFailed(f"a read returned nothing, or different results: {results!r:.400}")
        if read is _take_set:  # A second set would have nothing to upload.
            break
    return [median(seconds) * 1e3 for seconds in durations]


def _list_invocations(parameters: str, node: Program, _: str) -> list[str]:
    ids, cursor = list[str](), ""
    for _page in range(_PAGES):
        page = json.loads(node.administer("GET", f"/perdure/invocations?{parameters}{cursor}"))
        ids += [each["id"] for each in page["invocations"]]
        cursor = f"&cursor={page['cursor']}"
    return ids


def _list_keys(node: Program, key: str) -> list[str]:
    after = f"{int(key, 16) // 2:032x}"  # so that a whole page follows
    page = json.loads(node.administer("GET", f"/perdure/objects/Flow?limit=50&after={after}"))
    return [each["key"] for each in page["objects"]]


def _search(node: Program, key: str) -> bool:
    """Searches for a key that doesn't exist, so every run has to be consulted."""
    return bool(json.loads(node.administer("GET", f"/perdure/find?q={key}"))["is_complete"])


def _query(statement: str, node: Program, _: str) -> object:
    return query(node, statement)


def _take_set(node: Program, _: str) -> bool:
    deadline = time.monotonic() + DEADLINE_SECONDS
    node.administer("POST", "/perdure/snapshots")
    while json.loads(node.administer("GET", "/perdure/snapshots"))["is_taking"]:
        if time.monotonic() > deadline:
            raise BenchFailed(f"a set took more than {DEADLINE_SECONDS:.0f} s")
        time.sleep(0.02)
    return folder_bytes(node.folder / "backup" / "sets") > 0


def _walk(tables: Path) -> float:
    """Returns the microseconds that it takes to find the next workflow, as a list of keys does."""
    with tempfile.TemporaryDirectory(prefix="bench-") as scratch:
        shutil.copy(tables / "data.mdb", scratch)
        with closing(open_store(Path(scratch), 0)) as store:
            (lower, upper), count = key_range("Flow", ""), 0
            started = time.perf_counter()
            while count < _WALKED_OBJECTS and (group := store.next_object(lower, upper)):
                lower, count = after_prefix(group), count + 1
            return (time.perf_counter() - started) / count * 1e6


_READS: dict[str, tuple[_Read, float]] = {
    f"{_PAGES} pages of invocations": (partial(_list_invocations, "limit=50"), 1.3),
    f"{_PAGES} pages of the newest invocations": (
        partial(_list_invocations, "limit=50&order=newest"),
        1.3,
    ),
    f"{_PAGES} pages of a service's newest invocations": (
        partial(_list_invocations, "limit=50&order=newest&service=Flow"),
        1.3,
    ),
    "A page of keys": (_list_keys, 1.3),
    "A search": (_search, 1.3),
    "SQL count of the invocations by handler": (
        partial(_query, "SELECT target_handler_name, count(*) FROM sys_invocation GROUP BY 1"),
        2,
    ),
    "SQL sum of a column of the invocations": (
        partial(_query, "SELECT sum(journal_size) FROM sys_invocation"),
        2,
    ),
    "SQL scan of the journals": (
        partial(_query, "SELECT max(appended_at), count(*) FROM sys_journal"),
        1.3,
    ),
    "A snapshot set": (_take_set, 1.3),
}
