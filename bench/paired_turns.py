"""Measures what a condition costs calls: one node gets the same load with and without it, in turns.

One node, because two differ by a percent or two for as long as they run. Turns are short, because
the speed of many machines changes within seconds.
"""

import argparse
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import NamedTuple

from bench.intervals import Interval, estimate_median
from bench.loadgen import Generator, Load
from bench.processes import BenchFailed
from bench.systems.restate_sdk import Perdure

_WARM_UP_SECONDS = 5.0
_NS_PER_MS = 1_000_000


class _Turn(NamedTuple):
    """CPU time of the node per call and the median latency, in ms."""

    cpu_ms: float
    latency_ms: float


class Changes(NamedTuple):
    """The relative changes that a condition causes."""

    cpu: Interval
    latency: Interval


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rounds", type=int, default=150, help="pairs of turns")
    parser.add_argument("--seconds", type=float, default=1.0, help="of each turn")
    parser.add_argument("--clients", type=int, default=1)


def compare_turns(
    folder: Path,
    condition: Callable[[Perdure], AbstractContextManager[None]],
    options: argparse.Namespace,
) -> Changes:
    """Runs a node and its load, and prints each pair of turns."""
    system, generator = Perdure(folder), Generator()
    pairs = list[tuple[_Turn, _Turn]]()
    try:
        system.launch()
        system.prepare()
        load = Load(system.port, "/Bench/steps", b"1", sys.maxsize, options.clients)
        generator.drive(load._replace(seconds_max=_WARM_UP_SECONDS))
        load = load._replace(seconds_max=options.seconds)
        for number in range(options.rounds):
            if number % 2:
                without = _measure(system, generator, load)
            with condition(system):
                having = _measure(system, generator, load)
            if not number % 2:
                without = _measure(system, generator, load)
            pairs.append((without, having))
            print(
                f"{number + 1:<4}CPU per call {without.cpu_ms:.3f} → {having.cpu_ms:.3f} ms, "
                f"median latency {without.latency_ms:.2f} → {having.latency_ms:.2f} ms",
                flush=True,
            )
    finally:
        system.stop()
        generator.close()
    return Changes(
        estimate_median([having.cpu_ms / without.cpu_ms - 1 for without, having in pairs]),
        estimate_median([having.latency_ms / without.latency_ms - 1 for without, having in pairs]),
    )


def _measure(system: Perdure, generator: Generator, load: Load) -> _Turn:
    (server,) = system.measured
    before = server.cpu_ns()
    outcome = generator.drive(load)
    if outcome.failures:
        raise BenchFailed(f"{outcome.failures} requests failed: {outcome.statuses}")
    cpu_ms = (server.cpu_ns() - before) / outcome.answered / _NS_PER_MS
    return _Turn(cpu_ms, outcome.quantile_ms(0.5))


def format_change(change: Interval) -> str:
    return f"{change.middle:+.1%} ({change.low:+.1%} to {change.high:+.1%})"
