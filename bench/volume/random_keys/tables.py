"""Fills one partition's tables, brings their runs into a given state, and keeps them for reuse."""

import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench.processes import ROOT, BenchFailed
from bench.rounds import say
from bench.systems.program import Program
from bench.volume.fill import table_files
from bench.volume.random_keys.calls import GAP_MS, Calls
from bench.volume.random_keys.child import call_in
from bench.volume.random_keys.runs import Runs

PARTITIONS = 8
_FILL_CALLS_PER_FLUSH = 2_500
_BUSY_CALLS_PER_FLUSH = 100
_QUIET_CALLS_PER_FLUSH = 20  # Smaller flushes leave more runs.


class State(StrEnum):
    """The state of a file's runs. Calls expire on the way to each, so runs include deletions."""

    NO_RUNS = "no-runs"
    DRAINING = "draining"  # A drain has just started.
    BETWEEN_DRAINS = "between-drains"  # The runs have half the weight at which a drain starts.
    MOST_RUNS = "most-runs"  # Shortly before a drain, with as many runs as there ever are.
    REWRITTEN = "rewritten"  # The rows of MOST_RUNS, in a file without runs.


class Tables(NamedTuple):
    """One partition's share of the invocations that a node stores."""

    stored: int
    state: State
    is_ordered: bool = False

    @property
    def share(self) -> int:
        return self.stored // PARTITIONS

    @property
    def name(self) -> str:
        return f"{'ordered' if self.is_ordered else 'random'}-{self.stored}-{self.state}"

    @property
    def source(self) -> "Tables | None":
        """The tables from which these are made."""
        if self.state is State.NO_RUNS:
            return None
        return self._replace(state=_SOURCES.get(self.state, State.NO_RUNS))


_SOURCES = {State.BETWEEN_DRAINS: State.DRAINING, State.REWRITTEN: State.MOST_RUNS}


def provide_tables(kept: Path, *requested: Tables) -> list[Path]:
    """Returns the folders of the tables, after making those that ``kept`` lacks."""
    missing = [each for each in dict.fromkeys(requested) if not (kept / each.name).exists()]
    if missing:
        provide_empty_node(kept, 1)
        provide_tables(kept, *filter(None, (each.source for each in missing)))
        with ThreadPoolExecutor(os.cpu_count()) as threads:
            list(threads.map(partial(_make, kept), missing))
    return [kept / each.name for each in requested]


def provide_empty_node(kept: Path, partitions: int) -> Path:
    """Returns a folder with the data directory of a node that has never had a call."""
    folder = kept / f"empty-{partitions}"
    if not folder.exists():
        with _creating(folder) as unfinished:
            node = Program(unfinished, None, [f"worker.partition-count={partitions}"])
            try:
                node.launch()
                node.prepare()
                node.shut_down()
            finally:
                node.stop()
    return folder


@contextmanager
def open_copy(folder: Path, is_ordered: bool) -> Iterator[Calls]:
    """Opens a temporary copy of kept tables."""
    with tempfile.TemporaryDirectory(prefix="bench-") as scratch:
        shutil.copy(folder / "data.mdb", scratch)
        with closing(Calls(Path(scratch), is_ordered)) as calls:
            yield calls


@contextmanager
def _creating(folder: Path) -> Iterator[Path]:
    """Yields a folder that gets its name only if it is completed."""
    unfinished = folder.with_name(f"{folder.name}.partial")
    shutil.rmtree(unfinished, ignore_errors=True)
    unfinished.mkdir(parents=True)
    yield unfinished
    unfinished.rename(folder)


def _make(kept: Path, tables: Tables) -> None:
    if (kept / tables.name).exists():  # It was the source of other tables.
        return
    started, source = time.monotonic(), tables.source
    origin = kept / source.name if source else table_files(provide_empty_node(kept, 1))[0].parent
    with _creating(kept / tables.name) as folder:
        shutil.copy(origin / "data.mdb", folder)
        runs = call_in(ROOT, _write, tables, origin, folder)
    seconds = time.monotonic() - started
    say(f"{tables.name} took {seconds:.0f} s, and has {runs.number} runs of weight {runs.weight:,}")


def _write(tables: Tables, origin: Path, folder: Path) -> Runs:
    with closing(Calls(folder, tables.is_ordered)) as calls:
        flush_until = partial(_flush_until, calls, tables, _BUSY_CALLS_PER_FLUSH)
        match tables.state:
            case State.NO_RUNS:
                _fill(calls, tables.share)
                _rewrite(calls)
            case State.DRAINING:
                flush_until(lambda runs: runs.is_draining)
            case State.BETWEEN_DRAINS:
                weight_max = calls.read_runs().weight
                flush_until(lambda runs: not runs.is_draining and runs.weight >= weight_max // 2)
            case State.MOST_RUNS:
                for _ in range(_count_flushes_to_most_runs(tables, origin)):
                    calls.flush(_QUIET_CALLS_PER_FLUSH, has_expiry=True)
            case State.REWRITTEN:
                _rewrite(calls)
        return calls.read_runs()


def _fill(calls: Calls, count: int) -> None:
    # This leaves room for the calls that follow, before the simulated time reaches the present.
    calls.store.time_ms = time.time_ns() // 1_000_000 - 5 * count * GAP_MS
    for done in range(0, count, _FILL_CALLS_PER_FLUSH):
        calls.flush(min(_FILL_CALLS_PER_FLUSH, count - done), has_expiry=False)


def _rewrite(calls: Calls) -> None:
    compaction = calls.file.begin_compaction()
    compaction.rewrite()
    compaction.switch()
    calls.file.refresh()
    compaction.clean_up()


def _flush_until(
    calls: Calls, tables: Tables, per_flush: int, is_reached: Callable[[Runs], bool]
) -> list[Runs]:
    """Replaces old calls with new ones, and returns the state of the runs after each flush."""
    states: list[Runs] = []
    for _ in range(2 * tables.share // per_flush):
        calls.flush(per_flush, has_expiry=True)
        states.append(calls.read_runs())
        if is_reached(states[-1]):
            return states
    raise BenchFailed(f"can't make {tables.name}: the tables may be too small to have runs")


def _count_flushes_to_most_runs(tables: Tables, origin: Path) -> int:
    """Merges make the number of runs rise and fall, so a rehearsal finds its last peak."""
    with open_copy(origin, tables.is_ordered) as calls:
        states = _flush_until(calls, tables, _QUIET_CALLS_PER_FLUSH, lambda runs: runs.is_draining)
    last_half = range(len(states) // 2, len(states) - 1)
    return 1 + max(last_half, key=lambda index: states[index])
