"""Full nodes and a new one, which get the same workflows in turns on modelled cloud volumes."""

import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench.loadgen import Load
from bench.processes import ROOT
from bench.systems.program import Program
from bench.volume.model import CLOUD
from bench.volume.random_keys.caching import cached_tables, evict_tables
from bench.volume.random_keys.comparison import Comparison
from bench.volume.random_keys.nodes import count_draining, create_data, flush
from bench.volume.random_keys.tables import State, Tables, provide_tables
from bench.volume.rows import Row, Target
from bench.volume.run import Side, make_program, take_turns

_PATH = "/Flow/{random}/run"
_CALLERS = 200
_CALLS_PER_S = 150
_COLD_SECONDS = 8  # The cache warms up during a turn, so the ratio rises with its length.
_STATES = {State.DRAINING: "started in a drain", State.BETWEEN_DRAINS: "started between drains"}


class _Turn(NamedTuple):
    """Reads, writes and faults are per call."""

    rate: float
    p99_ms: float
    reads: float
    writes: float
    faults: float
    is_draining: bool


class _Figure(NamedTuple):
    what: str
    field: str
    target: Target | None = None


_RATE = f"Calls per second, {_CALLERS} callers"
_TRAFFIC = (
    _Figure(f"Writes per call, {_CALLERS} callers", "writes"),
    _Figure(f"Reads per call, {_CALLERS} callers", "reads"),
)
_BUSY = (_Figure(_RATE, "rate", Target(0.9, is_upper_bound=False)), *_TRAFFIC)
_COLD = (
    _Figure(_RATE, "rate", Target(0.8, is_upper_bound=False)),
    *_TRAFFIC,
    _Figure("Page faults on the event loop per call", "faults"),
)
_PACED = (
    _Figure(f"99th percentile at {_CALLS_PER_S} calls a second, ms", "p99_ms", Target(1.25)),
    _Figure(f"Writes per call at {_CALLS_PER_S} calls a second", "writes", Target(1.1)),
)


def list_tables(stored: int) -> list[Tables]:
    return [Tables(stored, state) for state in _STATES]


def measure_server(run: Comparison) -> Iterator[Row]:
    def measure(side: Side) -> tuple[_Turn, _Turn]:
        paced = side.paced(_PATH, b"3", _CALLS_PER_S, run.size(5, 1))
        return _take_turn(run, side, _busy_load(run, side, 3)), _take_turn(run, side, paced)

    with _start_nodes(run, run.stored) as sides, ExitStack() as locks:
        for side in sides:  # Reading them back before each turn would disturb the full nodes.
            locks.enter_context(cached_tables(side.volume.path))
        turns = take_turns(sides, run.count_rounds(), measure)
    busy, paced = ([[each[load] for each in side] for side in turns] for load in (0, 1))
    yield from _make_rows(_BUSY, busy)
    yield from _make_rows(_PACED, paced)
    yield from _count_drains(paced)


def measure_cold(run: Comparison) -> Iterator[Row]:
    """Each turn of a full node starts with none of its tables in the page cache."""

    def measure(side: Side) -> _Turn:
        if side is sides[0]:  # A new node would have nothing to read.
            with cached_tables(side.volume.path):
                return _take_turn(run, side, _busy_load(run, side, _COLD_SECONDS))
        evict_tables(side.volume.path, side.system.measured[0].pid)
        return _take_turn(run, side, _busy_load(run, side, _COLD_SECONDS))

    with _start_nodes(run, run.fewer_stored) as sides:
        turns = take_turns(sides, run.count_rounds(9), measure)
    yield from _make_rows(_COLD, turns)
    yield from _count_drains(turns)


@contextmanager
def _start_nodes(run: Comparison, stored: int) -> Iterator[list[Side]]:
    """Yields a new node, followed by a full one for each state of the runs."""

    def make_node(tables: Path | None, folder: Path) -> Program:
        create_data(run.kept, tables, folder)
        return make_program(ROOT, folder)

    folders = [None, *provide_tables(run.kept, *list_tables(stored))]
    with ExitStack() as stack:
        sides = [stack.enter_context(run.start(partial(make_node, each))) for each in folders]
        for side in sides:
            _take_turn(run, side, side.load(_PATH, b"3", run.size(600, _CALLERS), _CALLERS))
        for side in sides:
            side.volume.settle()
            side.volume.limit(CLOUD)
        yield sides


def _busy_load(run: Comparison, side: Side, seconds: float) -> Load:
    load = side.load(_PATH, b"3", sys.maxsize, _CALLERS)
    return load._replace(seconds_max=run.size(seconds, 0.5))


def _take_turn(run: Comparison, side: Side, load: Load) -> _Turn:
    assert isinstance(side.system, Program)
    server = side.system.measured[0]
    before, faults = side.volume.read_traffic(), server.main_thread_faults()
    (outcome,) = run.drive(load)
    flush(side.system)
    after = side.volume.read_traffic()
    return _Turn(
        outcome.rate,
        outcome.quantile_ms(0.99),
        (after.reads - before.reads) / outcome.answered,
        (after.writes - before.writes) / outcome.answered,
        (server.main_thread_faults() - faults) / outcome.answered,
        count_draining(side.volume.path) > 0,
    )


def _make_rows(figures: Sequence[_Figure], turns: Sequence[Sequence[_Turn]]) -> Iterator[Row]:
    for what, field, target in figures:
        new, *full = ([getattr(turn, field) for turn in side] for side in turns)
        for state, values in zip(_STATES.values(), full, strict=True):
            baseline = ("", ()) if field in ("reads", "faults") else ("A new node", new)
            yield Row(f"{what}, {state}", values, *baseline, target)


def _count_drains(turns: Sequence[Sequence[_Turn]]) -> Iterator[Row]:
    for state, side in zip(_STATES.values(), turns[1:], strict=True):
        count = sum(turn.is_draining for turn in side)
        yield Row(f"Rounds of {len(side)} that ended in a drain, {state}", [count])
