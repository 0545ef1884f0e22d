"""The rows of the table, and how they are measured and printed."""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from statistics import median
from typing import NamedTuple

from bench.intervals import ROUNDS_MIN, Interval, Verdict, at_most, estimate_median
from bench.report import format_figure, format_interval, format_row
from bench.shapes.node import Node, Nodes

PROGRAM = "bench.apps.ratios_app"
CLIENTS = 50
FLUSH_SECONDS = 1.1
"""Tables are flushed once a second, which is part of what a call costs."""


Pair = tuple[float, float]
"""A figure and its baseline, from the same round."""


class Row(NamedTuple):
    """A comparison, with the highest ratio that meets its target, or infinity.

    Sizes hardly vary, so they have only one round.
    """

    what: str
    rounds: Sequence[Pair]
    unit: str
    ratio_max: float

    @property
    def ratio(self) -> Interval:
        return estimate_median([value / baseline for value, baseline in self.rounds])

    @property
    def verdict(self) -> Verdict:
        return at_most(self.ratio_max).judge(self.ratio)

    def format_ratio(self) -> str:
        is_single = len(self.rounds) == 1
        return format_figure(self.ratio.middle) if is_single else format_interval(self.ratio)


class Run(NamedTuple):
    """What a measurement needs: nodes, and the factor for all its sizes."""

    nodes: Nodes
    scale: float

    def size(self, full: int) -> int:
        return max(round(full * self.scale), 1)


Measurement = Callable[[Run], Iterator[Row]]


class Cpu(NamedTuple):
    """CPU time in milliseconds."""

    server: float
    worker: float

    @property
    def total(self) -> float:
        return self.server + self.worker


def cpu_each(
    node: Node, count: int, action: Callable[[], object], settle_s: float = FLUSH_SECONDS
) -> Cpu:
    """Returns the CPU time of an action and of the background work after it, divided by a count."""
    before = node.idle_usage()
    action()
    time.sleep(settle_s)
    after = node.usage()
    server_s = after.server.cpu_s - before.server.cpu_s
    return Cpu(server_s / count * 1e3, (after.worker.cpu_s - before.worker.cpu_s) / count * 1e3)


def call_cpu(node: Node, path: str, body: str, count: int) -> Cpu:
    """Returns the CPU time per call under concurrent load."""
    return cpu_each(node, count, lambda: node.load(path, range(count), body, CLIENTS))


def measure_in_turns(*measures: Callable[[], float]) -> list[list[float]]:
    """Returns the figures of each round. Every other round measures them in reverse order."""
    rounds: list[list[float]] = []
    for number in range(ROUNDS_MIN):
        order = -1 if number % 2 else 1
        rounds.append([measure() for measure in measures[::order]][::order])
    return rounds


def measure_pairs(measure: Callable[[], float], baseline: Callable[[], float]) -> list[Pair]:
    """Measures a figure and its baseline in turns."""
    return [(first, second) for first, second in measure_in_turns(measure, baseline)]


def format_table(rows: Sequence[Row]) -> str:
    """Returns a Markdown table of medians, with the ratios' confidence intervals."""
    lines = [["Workload", "Measured", "Baseline", "Ratio", "Target", ""]]
    lines.append(["---", *["---:"] * 4, "---"])
    for row in rows:
        medians = map(median, zip(*row.rounds, strict=True))
        figures = (f"{format_figure(each)} {row.unit}" for each in medians)
        target = ["", ""] if row.ratio_max == math.inf else [f"≤ {row.ratio_max:g}", row.verdict]
        lines.append([row.what, *figures, row.format_ratio(), *target])
    return "\n".join(map(format_row, lines))
