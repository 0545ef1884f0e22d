"""Prints how long each stage of ``.ci/run`` took, and which tests are too costly for every commit.

Durations depend on the machine, so they never fail a run.
"""

from collections import defaultdict
from pathlib import Path
from xml.etree import ElementTree

from tools.essential_tests import is_essential
from tools.repository import ROOT

_FOLDER = ROOT / "build" / "timings"
_COST_SECONDS_MAX = 2.0
# The stages whose tests are chosen by their cost.
_CHOSEN_BY_COST = ("test", "check", "test-all")
_MODULES_SHOWN = 5


def timing_options(stage: str) -> list[str]:
    """Returns the options that make pytest record its tests' durations."""
    return ["--durations=25", f"--junitxml={_FOLDER / stage}.xml"]


def summarize(folder: Path) -> list[str]:
    """Returns the lines of the report on the timings in a folder."""
    stages = [line.split() for line in (folder / "stages.txt").read_text().splitlines()]
    tests: dict[str, float] = {}
    modules: dict[str, float] = defaultdict(float)
    for stage in {name for name, _ in stages}.intersection(_CHOSEN_BY_COST):
        for case in ElementTree.parse(folder / f"{stage}.xml").iter("properties"):
            found = {each.attrib["name"]: each.attrib["value"] for each in case}
            cost = tests[found["id"]] = float(found["cost"])
            modules[found["id"].partition("::")[0]] += cost + float(found["shared_cost"])
    costly = {
        name: cost
        for name, cost in tests.items()
        if cost > _COST_SECONDS_MAX and not is_essential(name)
    }
    return [
        *_table("Costliest modules, with their shared fixtures", _rank(modules)[:_MODULES_SHOWN]),
        *_table("Tests to mark `long`, or to list in tests/support/essential.txt", _rank(costly)),
        *_table("Stages", [(name, float(seconds)) for name, seconds in stages]),
    ]


def _rank(costs: dict[str, float]) -> list[tuple[str, float]]:
    return sorted(costs.items(), key=lambda row: -row[1])


def _table(title: str, rows: list[tuple[str, float]]) -> list[str]:
    return [f"{title}:", *(f"{seconds:8.1f} s  {name}" for name, seconds in rows)] if rows else []


if __name__ == "__main__":
    print("\n".join(summarize(_FOLDER)))
