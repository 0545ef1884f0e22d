"""Counts an invocation's children by status, and groups those that have similar errors."""

import re
from collections import Counter
from typing import Literal, cast, get_args

import msgspec
from msgspec import UNSET

from perdure.admin.api.http.json_types import Count, Given, Time
from perdure.admin.api.invocations.child_reading import Child
from perdure.admin.api.invocations.wait_graph import urgency_of
from perdure.admin.error_patterns import find_origin, find_step_origin, without_ciphertext

ChildStatus = Literal[
    "failed",
    "backing-off",
    "paused",
    "killed",
    "cancelled",
    "unknown",
    "running",
    "ready",
    "pending",
    "suspended",
    "scheduled",
    "succeeded",
]
"""Child statuses in reporting order. Completed children are reported by their outcome."""

_ORDER: tuple[ChildStatus, ...] = get_args(ChildStatus)
_GROUPS_MAX = 8  # for each status
_EXAMPLES_MAX = 50
_ERROR_CHARACTERS = 300
_NUMBERS = re.compile(r"[\w-]*\d[\w-]*")


class ChildCount(msgspec.Struct):
    """The number of child invocations that have a given status."""

    status: ChildStatus
    count: Count


class ChildExample(msgspec.Struct, kw_only=True):
    """One child invocation from a group that has the same problem.

    `index` is the entry in the parent's journal that started the child.
    """

    index: Count
    error: str
    id: Given[str] = UNSET
    target: Given[str] = UNSET
    is_retained: Given[bool] = UNSET


class ChildProblem(msgspec.Struct, kw_only=True):
    """A group of child invocations that have the same status and a similar error.

    Errors are similar if they have the same class, file and line, or else differ only in numbers
    and IDs. `examples` lists the first 50 children. If there are too many distinct errors, the rest
    share one group whose `is_mixed` is true.
    """

    status: ChildStatus
    count: Count
    examples: list[ChildExample]
    is_mixed: Given[bool] = UNSET


class ChildCounts(msgspec.Struct, kw_only=True):
    """Counts of an invocation's calls and sends by status, as of `counted_at`.

    Failures are listed first. `is_partial` is true while counting is in progress. Repeat the
    request to get the full counts.
    """

    total: Count
    counts: list[ChildCount]
    problems: list[ChildProblem]
    counted_at: Time
    is_partial: bool = False


class ChildTally:
    """Counts child invocations by status and error, using bounded memory."""

    def __init__(self, counted_at: Time) -> None:
        self._counted_at = counted_at
        self._counts = Counter[ChildStatus]()
        self._problems: dict[ChildStatus, dict[str | None, ChildProblem]] = {}

    def add(self, child: Child) -> None:
        status = _status_of(child)
        self._counts[status] += 1
        reason = child.reason
        if reason is UNSET or not (status in ("failed", "killed") or urgency_of(reason)):
            return
        error = (reason.error or reason.short)[:_ERROR_CHARACTERS]
        groups = self._problems.setdefault(status, {})
        origin = find_origin(reason.error or "") or find_step_origin(error)
        key: str | None = origin or _NUMBERS.sub("#", without_ciphertext(error))
        if key not in groups and len(groups) >= _GROUPS_MAX:
            key = None
        if key not in groups:
            groups[key] = ChildProblem(
                status=status, count=0, examples=[], is_mixed=key is None or UNSET
            )
        group = groups[key]
        group.count += 1
        if len(group.examples) < _EXAMPLES_MAX:
            example = ChildExample(index=child.index, error=error, id=child.id, target=child.target)
            example.is_retained = child.is_retained
            group.examples.append(example)

    def to_counts(self, is_partial: bool) -> ChildCounts:
        problems = [group for groups in self._problems.values() for group in groups.values()]
        problems.sort(
            key=lambda each: (_ORDER.index(each.status), bool(each.is_mixed), -each.count)
        )
        return ChildCounts(
            total=self._counts.total(),
            counts=[ChildCount(each, self._counts[each]) for each in _ORDER if self._counts[each]],
            problems=problems,
            counted_at=self._counted_at,
            is_partial=is_partial,
        )


def _status_of(child: Child) -> ChildStatus:
    if child.status is UNSET or child.reason is UNSET:
        return "unknown"
    return cast(ChildStatus, child.reason.code if child.status == "completed" else child.status)
