"""The rows of the report."""

from collections.abc import Sequence
from typing import NamedTuple

from bench.intervals import Bound, Interval, Verdict, estimate_median


class Row(NamedTuple):
    """A figure, with its target if it has one. Counts and worst cases have no interval."""

    what: str
    value: float
    at_most: float | None = None
    at_least: float | None = None
    note: str = ""
    interval: Interval | None = None

    @classmethod
    def of_rounds(
        cls,
        what: str,
        values: Sequence[float],
        at_most: float | None = None,
        at_least: float | None = None,
        note: str = "",
    ) -> "Row":
        """Returns a row for the median of some rounds, which is judged by its interval."""
        interval = estimate_median(values)
        spread = f"{_number(interval.low)} to {_number(interval.high)} in {len(values)} rounds"
        note = f"{spread}; {note}" if note else spread
        return cls(what, interval.middle, at_most, at_least, note, interval)

    @property
    def verdict(self) -> Verdict | None:
        ends = self.interval or (self.value,) * 3
        printed = Interval(*(round(each, 2) for each in ends))
        return self._bound.judge(printed) if self._bound else None

    @property
    def _bound(self) -> Bound | None:
        if self.at_least is not None:
            return Bound(self.at_least, is_upper=False)
        return None if self.at_most is None else Bound(self.at_most, is_upper=True)

    def render(self, reference: float | None = None) -> str:
        figures = _number(self.value), _number(reference)
        target = str(self._bound or ""), self.verdict or ""
        return _LAYOUT.format(self.what, *figures, *target, self.note).rstrip()


_LAYOUT = "{:<76}{:>9}{:>9}{:>9}  {:<11}{}"
HEADER = _LAYOUT.format("", "perdure", "Restate", "target", "", "").rstrip()


def _number(value: float | None) -> str:
    if value is None:
        return ""
    return f"{value:,.0f}" if isinstance(value, int) or value >= 100 else f"{value:.2f}"
