"""Derives the ceilings from ``budgets.toml``, and compares measurements with them."""

import sys
import sysconfig
import tomllib
from collections.abc import Mapping
from pathlib import Path

_HEADROOM_PERCENT = 5
# Every feature adds code, and a tight ceiling would only push imports into functions.
_IMPORT_HEADROOM_PERCENT = 15
_WITHOUT_HEADROOM = ("syncs", "rows")
# A ceiling on the worker's imports would fail whichever change to the SDK happened to reach it.
_ONLY_REPORTED = ("worker_perdure_bytecode", "worker_other_bytecode")


class BudgetFile:
    """The baselines of each workload, and the platform on which they were measured."""

    def __init__(self, path: Path) -> None:
        self._sections = tomllib.loads(path.read_text())

    def reason_to_skip(self) -> str | None:
        """Returns why the budgets don't apply to this interpreter, or None if they do."""
        expected = "Python {python} on {system}".format_map(self._sections["platform"])
        actual = "Python {}.{} on {}".format(*sys.version_info[:2], sysconfig.get_platform())
        if actual == expected:
            return None
        return f"the budgets are for {expected}, and {actual} has different counts"

    def report(self, section: str, measured: Mapping[str, int]) -> str:
        """Formats measurements like the file, with each change from the baseline in a comment."""
        lines = [f"[{section}]"]
        for name, value in measured.items():
            baseline = self._sections.get(section, {}).get(name, value)
            lines.append(f"{name} = {value}  # {value / baseline - 1:+.1%}")
        return "\n".join(lines)

    def violations(self, section: str, measured: Mapping[str, int]) -> list[str]:
        """Describes each measurement that exceeds its ceiling or has no baseline."""
        baselines = self._sections.get(section, {})
        messages = []
        for name, value in measured.items():
            if name not in baselines:
                messages.append(f"{section}.{name} is {value}, and has no baseline")
            elif name in _ONLY_REPORTED:
                continue
            elif value > (ceiling := _ceiling(name, baselines[name])):
                messages.append(f"{section}.{name} is {value}, above its ceiling of {ceiling}")
        return messages


def _ceiling(name: str, baseline: int) -> int:
    if name in _WITHOUT_HEADROOM:
        return baseline
    percent = _IMPORT_HEADROOM_PERCENT if name.endswith("_bytecode") else _HEADROOM_PERCENT
    return baseline * (100 + percent) // 100
