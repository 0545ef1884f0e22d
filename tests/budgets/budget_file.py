"""Reads and rewrites ``budgets.toml``, and compares measurements with it."""

import json
import sys
import sysconfig
import tomllib
from collections.abc import Mapping
from pathlib import Path

TOLERANCE_PERCENT = 1

_HEADER = """\
# What perdure may cost per request and at startup. README.md explains the figures.
# To update them, run `pytest tests/budgets --rewrite`. Raising one needs a line in CHANGELOG.md.
"""
_OVER_BUDGET = (
    "Remove the extra work. If it is worth its cost, run `pytest tests/budgets --rewrite`, and "
    "add a line to CHANGELOG.md that says which budget was raised and why."
)
_UNDER_BUDGET = (
    "To keep the improvement, run `pytest tests/budgets --rewrite` and commit budgets.toml."
)


class BudgetFile:
    """A section of budgets for each workload, and the environment in which they were measured."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._sections = tomllib.loads(path.read_text())

    def reason_to_skip(self) -> str | None:
        """Returns why the budgets don't apply to this interpreter, or None if they do."""
        expected = "Python {python} on {system}".format_map(self._sections["platform"])
        actual = "Python {}.{} on {}".format(*sys.version_info[:2], sysconfig.get_platform())
        if actual == expected:
            return None
        return f"the budgets are for {expected}, and {actual} has different counts"

    def violations(self, section: str, measured: Mapping[str, int]) -> dict[str, int]:
        """Returns the measurements that have no budget, or are outside its tolerance."""
        budgets = self._sections.get(section, {})
        return {
            name: value
            for name, value in measured.items()
            if name not in budgets
            or abs(value - budgets[name]) * 100 > budgets[name] * TOLERANCE_PERCENT
        }

    def explain(
        self, section: str, violations: Mapping[str, int], versions: Mapping[str, str]
    ) -> str:
        """Returns a failure message that says what to do, given the installed ``versions``."""
        lines, advice = [], set[str]()
        for name, value in violations.items():
            if budget := self._sections.get(section, {}).get(name):
                change = f"{value / budget - 1:+.1%}"
                lines.append(f"{section}.{name} is {value}, but its budget is {budget} ({change}).")
                advice.add(_OVER_BUDGET if value > budget else _UNDER_BUDGET)
            else:
                lines.append(f"{section}.{name} is {value}, and has no budget.")
                advice.add("To add a budget, run `pytest tests/budgets --rewrite`.")
        lines += sorted(advice)
        recorded = self._sections["versions"]
        differences = [
            f"  {name}: {versions.get(name, 'none')} instead of {recorded.get(name, 'none')}"
            for name in sorted({*recorded, *versions})
            if versions.get(name) != recorded.get(name)
        ]
        if differences:
            lines.append("The cause may also be a version that differs from budgets.toml:")
        return "\n".join(lines + differences)

    def rewrite(
        self, section: str, budgets: Mapping[str, int], versions: Mapping[str, str]
    ) -> None:
        """Replaces the given budgets and the recorded versions, and saves the file."""
        self._sections.setdefault(section, {}).update(budgets)
        del self._sections["versions"]  # so that this long section comes last
        self._sections["versions"] = dict(versions)
        lines = [_HEADER]
        for title, entries in self._sections.items():
            lines.append(f"\n[{title}]\n")
            lines += (f"{name} = {json.dumps(value)}\n" for name, value in entries.items())
        self._path.write_text("".join(lines))
