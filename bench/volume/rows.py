"""The rows of the report, and their targets."""

from collections.abc import Sequence
from typing import NamedTuple

from bench.intervals import Bound, estimate_median
from bench.report import format_figure, format_interval, format_row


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
        figures = [
            _format_median(each) for each in (self.values, self.baseline_values, self.ratios)
        ]
        return [self.what, figures[0], self.baseline, *figures[1:], *self._format_verdict()]

    def _format_verdict(self) -> list[str]:
        if self.target is None:
            return ["", ""]
        bound, is_ratio, is_upper_bound = self.target
        limit = Bound(bound, is_upper_bound)
        verdict = limit.judge(estimate_median(self.ratios if is_ratio else self.values))
        return [f"{'ratio ' if is_ratio else ''}{limit}", verdict]


def format_table(rows: Sequence[Row]) -> str:
    """Returns a Markdown table of medians, with their confidence intervals in brackets."""
    lines = [["", "perdure", "Compared with", "Its figure", "Ratio", "Target", ""]]
    lines.append(["---", "---:", "---", "---:", "---:", "---:", "---"])
    return "\n".join(map(format_row, lines + [row.format_cells() for row in rows]))


def _format_median(values: Sequence[float]) -> str:
    if len(values) < 2:
        return "".join(map(format_figure, values))
    return format_interval(estimate_median(values))
