"""The results that ``perdure doctor``'s checks produce."""

from collections.abc import Iterable
from enum import IntEnum
from typing import Any

import msgspec


class Level(IntEnum):
    """The severity of a finding."""

    # The node doesn't work, or won't start.
    CRITICAL = 0
    # Something will fail soon, or the cluster tolerates fewer failures than it should.
    WARNING = 1
    # For information only.
    NOTE = 2
    OK = 3


class Finding(msgspec.Struct, frozen=True):
    """The result of one check."""

    level: Level
    check: str
    what: str
    # The path, address or setting that the finding refers to.
    where: str = ""
    # What the operator should do next. Empty if there is no problem.
    advice: str = ""


def ok(check: str, what: str, where: str = "") -> Finding:
    """Returns the finding for a check that passed."""
    return Finding(Level.OK, check, what, where)


def worst_first(findings: Iterable[Finding]) -> list[Finding]:
    """Returns the findings with the most severe first, preserving the order within each level."""
    return sorted(findings, key=lambda finding: finding.level)


def finding_row(finding: Finding) -> dict[str, Any]:
    """Converts a finding to a dictionary for ``--json`` output, omitting empty optional fields."""
    row: dict[str, Any] = {
        "level": finding.level.name.lower(),
        "check": finding.check,
        "what": finding.what,
    }
    if finding.where:
        row["where"] = finding.where
    if finding.advice:
        row["advice"] = finding.advice
    return row
