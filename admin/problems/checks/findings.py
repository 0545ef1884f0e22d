"""Remembers which items a check has flagged, so that a finding disappears with its cause."""

from collections.abc import Callable, Hashable
from typing import NamedTuple

from msgspec.structs import replace

from perdure.proto.check import Finding
from perdure.proto.check_exchange import merge_findings

# A group remembers this many items, and only counts the others.
TRACKED_MAX = 200
# Beyond this many groups, the new findings for a target are counted together.
GROUPS_MAX = 100
# Each round of pruning leaves a group after confirming this many of its items.
_CONFIRMED_MAX = 16


class _Flagged(NamedTuple):
    example: str
    is_current: Callable[[], bool]


class _Group:
    def __init__(self, finding: Finding) -> None:
        self.finding = finding
        self.tracked: dict[Hashable, _Flagged] = {}
        self.untracked = 0

    def total(self) -> Finding:
        example = min(each.example for each in self.tracked.values())
        return replace(self.finding, count=len(self.tracked) + self.untracked, example=example)

    def prune(self, confirmed_max: int) -> None:
        confirmed = 0
        for key in [*self.tracked]:
            if (flagged := self.tracked.pop(key)).is_current():
                self.tracked[key] = flagged  # at the end, so that the next round tests others
                confirmed += 1
                if confirmed == confirmed_max:
                    return


class Findings:
    """The current findings for one version. They outlive a restart of its check."""

    def __init__(self) -> None:
        self._groups: dict[Hashable, _Group] = {}

    def record(
        self, key: Hashable, finding: Finding | None, is_current: Callable[[], bool]
    ) -> None:
        """Replaces the result for an item. It holds for as long as ``is_current`` returns true."""
        for group in self._groups.values():
            group.tracked.pop(key, None)
        if finding is None:
            return
        name: Hashable = finding.group
        if name not in self._groups and len(self._groups) >= GROUPS_MAX:
            name = finding.target, finding.severity, finding.unit
        group = self._groups.setdefault(name, _Group(finding))
        if len(group.tracked) < TRACKED_MAX:
            group.tracked[key] = _Flagged(finding.example, is_current)
        else:
            group.untracked += 1

    def prune(self) -> None:
        """Drops the findings for items that have finished or changed."""
        for group in self._groups.values():
            group.prune(_CONFIRMED_MAX)

    def has_lost_track(self) -> bool:
        """Returns whether only a new check can tell if some finding still holds."""
        return any(each.untracked and not each.tracked for each in self._groups.values())

    def prepare_restart(self) -> None:
        """Drops stale findings, and the untracked ones, which a new check would count again."""
        for group in self._groups.values():
            group.prune(TRACKED_MAX)
            group.untracked = 0

    def totals(self) -> list[Finding]:
        return merge_findings(each.total() for each in self._groups.values() if each.tracked)
