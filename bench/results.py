"""The figures of a run, by system and round."""

import math
from dataclasses import dataclass, field
from statistics import median

from bench.sizes import Sizes
from bench.workloads import Figures

Runs = dict[str, list[Figures | None]]
"""The figures of each system's runs. Equal indexes are the same round; None: no figures."""
FLOORS = {"python": "floor", "typescript": "floor-ts", "plain": "floor-plain"}
"""The name under which the lower bounds for each SDK's language are stored."""


def floor_of(system: str) -> str:
    """Returns the name of the lower bounds for a system, which depend on its SDK."""
    if system in ("perdure-plain", "perdure-up", "perdure-embedded"):
        return FLOORS["plain"]
    return FLOORS["typescript" if system.endswith("-ts") else "python"]


@dataclass(slots=True)
class Results:
    """The figures of a run, the systems that couldn't run, and the failures."""

    about: dict[str, str]
    sizes: Sizes
    systems: list[str]
    runs: Runs = field(default_factory=dict[str, "list[Figures | None]"])
    samples: dict[str, dict[str, list[list[float]]]] = field(
        default_factory=dict[str, "dict[str, list[list[float]]]"]
    )
    missing: dict[str, str] = field(default_factory=dict[str, str])
    failures: list[str] = field(default_factory=list[str])
    volume: str = ""
    """The Markdown report of ``bench.volume``, if it ran."""

    def add(self, system: str, run: int, figures: Figures) -> None:
        rows = self.runs.setdefault(system, [])
        while len(rows) <= run:
            rows.append(None)
        rows[run] = {**(rows[run] or {}), **figures}

    def values(self, system: str, key: str) -> list[float]:
        return [row[key] for row in self.runs.get(system, []) if row and key in row]

    def median_of(self, system: str, key: str) -> float:
        values = self.values(system, key)
        return median(values) if values else math.nan

    def keys(self) -> list[str]:
        seen: dict[str, None] = {}
        for rows in self.runs.values():
            for row in rows:
                seen.update(dict.fromkeys(row or {}))
        return list(seen)

    def ratios(self, key: str, system: str, baseline: str) -> list[float]:
        """Returns each round's ratio. Within a round, the machine's speed changes least."""
        pairs = zip(self.runs.get(system, []), self.runs.get(baseline, []), strict=False)
        return [
            figures[key] / baseline_figures[key]
            for figures, baseline_figures in pairs
            if figures and baseline_figures and key in figures and baseline_figures.get(key)
        ]
