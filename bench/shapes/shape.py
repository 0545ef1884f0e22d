"""Defines a shape and its targets, and prints its results."""

import math
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from bench.shapes import stalls
from bench.shapes.node import Nodes

Figures = dict[str, float]
_STALL_MS_MAX = 250
"""Leaves a wide margin to the two seconds after which a cluster declares a node dead."""


class Target(NamedTuple):
    """Bounds of a figure at the largest size, or of its ratio to that at the smallest size."""

    figure: str
    at_most: float = math.inf
    at_least: float = -math.inf
    is_ratio: bool = False

    def __str__(self) -> str:
        bound = f"<= {self.at_most:g}" if self.at_most < math.inf else f">= {self.at_least:g}"
        return f"ratio {bound}" if self.is_ratio else bound


class Shape(NamedTuple):
    """``measure`` yields the figures for each size, and its docstring is the shape's title."""

    measure: Callable[[Nodes, Sequence[int]], Iterator[Figures]]
    sizes: tuple[int, ...]
    targets: tuple[Target, ...] = ()


def measure(shape: Shape, nodes: Nodes, sizes: Sequence[int]) -> list[Figures]:
    """Returns the shape's figures for each size, along with the longest stalls."""
    nodes.take_stalls()
    return [figures | nodes.take_stalls() for figures in shape.measure(nodes, sizes)]


def report(shape: Shape, sizes: Sequence[int], columns: Sequence[Figures]) -> bool:
    """Prints a table with a column for each size. Returns whether all targets are met."""
    targets = {figure: Target(figure, _STALL_MS_MAX) for figure in stalls.FIGURES.values()}
    targets |= {target.figure: target for target in shape.targets}
    is_met = True
    print(f"{'':<52}" + "".join(f"{size:>12,}" for size in sizes) + f"{'ratio':>9}  target")
    for figure, last in columns[-1].items():
        values = [column.get(figure) for column in columns]
        ratio = last / values[0] if len(values) > 1 and values[0] else None
        line = f"  {figure:<50}" + "".join(f"{_format(value):>12}" for value in values)
        line += f"{_format(ratio):>9}"
        target = targets.get(figure)
        if target and (value := ratio if target.is_ratio else last) is not None:
            is_within = target.at_least <= value <= target.at_most
            line += f"  {target}: {'met' if is_within else 'MISSED'}"
            is_met &= is_within
        print(line.rstrip(), flush=True)
    return is_met


def _format(value: float | None) -> str:
    if value is None:
        return ""
    return f"{value:,.0f}" if isinstance(value, int) or value >= 100 else f"{value:.2f}"
