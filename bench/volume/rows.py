"""The rows of the report, and their targets."""

from collections.abc import Sequence
from statistics import median
from typing import NamedTuple

from bench.report import format_figure, format_row


class Target(NamedTuple):
    """A bound on a row's ratio to its baseline, or on the figure itself."""

    bound: float
    is_ratio: bool = True
    is_upper_bound: bool = True


class Row(NamedTuple):
    """The figures of perdure and of a baseline. Equal indexes are the same round."""

    what: str
    values: Sequence[float]
    baseline: str = ""
    baseline_values: Sequence[float] = ()
    target: Target | None = None

    @property
    def ratios(self) -> list[float]:
        if not self.baseline:
            return []
        return [ours / its for ours, its in zip(self.values, self.baseline_values, strict=True)]

    def format_cells(self) -> list[str]:
        figures = [_format_range(each) for each in (self.values, self.baseline_values, self.ratios)]
        return [self.what, figures[0], self.baseline, *figures[1:], *self._format_verdict()]

    def _format_verdict(self) -> list[str]:
        if self.target is None:
            return ["", ""]
        bound, is_ratio, is_upper_bound = self.target
        value = median(self.ratios if is_ratio else self.values)
        is_met = value <= bound if is_upper_bound else value >= bound
        target = f"{'ratio ' if is_ratio else ''}{'≤' if is_upper_bound else '≥'} {bound:g}"
        return [target, "met" if is_met else "not met"]


def format_table(rows: Sequence[Row]) -> str:
    """Returns a Markdown table of medians, with their ranges in brackets."""
    lines = [["", "perdure", "Compared with", "Its figure", "Ratio", "Target", ""]]
    lines.append(["---", "---:", "---", "---:", "---:", "---:", "---"])
    return "\n".join(map(format_row, lines + [row.format_cells() for row in rows]))


def _format_range(values: Sequence[float]) -> str:
    if len(values) < 2:
        return "".join(map(format_figure, values))
    middle, low, high = (format_figure(pick(values)) for pick in (median, min, max))
    return f"{middle} ({low} to {high})"
