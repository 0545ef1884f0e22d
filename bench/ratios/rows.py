"""The rows of the table, and how they are measured and printed."""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from bench.report import format_figure, format_row
from bench.shapes.node import Node, Nodes

PROGRAM = "bench.apps.ratios_app"
CLIENTS = 50
_ROUNDS = 3
FLUSH_SECONDS = 1.1
"""Tables are flushed once a second, which is part of what a call costs."""


class Row(NamedTuple):
    """A figure and its baseline, with the highest ratio that meets the target, or infinity."""

    what: str
    value: float
    baseline: float
    unit: str
    ratio_max: float

    @property
    def ratio(self) -> float:
        return self.value / self.baseline

    @property
    def is_met(self) -> bool:
        return self.ratio <= self.ratio_max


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


def median_pair(
    measure: Callable[[], float], measure_baseline: Callable[[], float]
) -> tuple[float, float]:
    """Measures a figure and its baseline in turns. Returns the pair with the median ratio."""
    pairs = [(measure(), measure_baseline()) for _ in range(_ROUNDS)]
    return sorted(pairs, key=lambda pair: pair[0] / pair[1])[_ROUNDS // 2]


def format_table(rows: Sequence[Row]) -> str:
    """Returns a Markdown table."""
    lines = [["Workload", "Measured", "Baseline", "Ratio", "Target", ""]]
    lines.append(["---", *["---:"] * 4, "---"])
    for row in rows:
        figures = (f"{format_figure(each)} {row.unit}" for each in (row.value, row.baseline))
        verdict = "met" if row.is_met else "not met"
        target = ["", ""] if row.ratio_max == math.inf else [f"≤ {row.ratio_max:g}", verdict]
        lines.append([row.what, *figures, f"{row.ratio:.2f}", *target])
    return "\n".join(map(format_row, lines))
