"""The rows of the report."""

from typing import NamedTuple


class Row(NamedTuple):
    """A figure, with its target if it has one."""

    what: str
    value: float
    at_most: float | None = None
    at_least: float | None = None
    note: str = ""

    @property
    def is_missed(self) -> bool:
        value = round(self.value, 2)  # as printed
        is_above = self.at_most is not None and value > self.at_most
        return is_above or (self.at_least is not None and value < self.at_least)

    def render(self, reference: float | None = None) -> str:
        target = verdict = ""
        if self.at_most is not None or self.at_least is not None:
            target = f"≤ {self.at_most:g}" if self.at_least is None else f"≥ {self.at_least:g}"
            verdict = "MISSED" if self.is_missed else "met"
        cells = (self.what, _number(self.value), _number(reference), target, verdict, self.note)
        return _LAYOUT.format(*cells).rstrip()


_LAYOUT = "{:<76}{:>9}{:>9}{:>9}  {:<8}{}"
HEADER = _LAYOUT.format("", "perdure", "Restate", "target", "", "").rstrip()


def _number(value: float | None) -> str:
    if value is None:
        return ""
    return f"{value:,.0f}" if isinstance(value, int) or value >= 100 else f"{value:.2f}"
