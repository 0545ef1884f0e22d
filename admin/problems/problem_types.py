"""The types that describe cluster problems, and helpers for formatting their descriptions."""

from collections.abc import Iterable, Mapping
from enum import IntEnum
from typing import NamedTuple

import msgspec

LISTED_MAX = 8


class Severity(IntEnum):
    """The severity of a problem. Lower values are more severe."""

    # Requests are failing, or data is at risk.
    CRITICAL = 0
    # The cluster works, but tolerates fewer failures than configured, or a component is failing.
    WARNING = 1
    # An operator's change is still in progress, or a default setting may be unsuitable.
    NOTE = 2


class TextSpan(msgspec.Struct, frozen=True, omit_defaults=True):
    """A piece of a problem's text.

    `kind` is `text`, `code` or `time`, or the kind of item that `name` identifies, such as
    `invocation`, `service` or `pool`. Display an unknown kind as text.
    """

    kind: str
    text: str
    name: str = ""


Spans = tuple[TextSpan, ...]


class ProblemAction(msgspec.Struct, frozen=True, omit_defaults=True):
    """An operation that may fix a problem, such as `resume` for the `service` called `name`.

    `part` is the part of a subscription that it applies to. Ignore an unknown `verb` or `kind`.
    """

    verb: str
    kind: str
    name: str
    part: str = ""


class LinkedReason(NamedTuple):
    """The reason for a component's failure, with its own links or buttons."""

    text: Spans
    actions: tuple[ProblemAction, ...] = ()


Failing = Mapping[str, str | LinkedReason]
"""Maps the name of each failing item to the reason for its failure."""


class Problem(msgspec.Struct, frozen=True):
    """A problem, with advice on what the operator should do next."""

    severity: Severity
    what: str
    advice: str
    # True if only the reporting node can detect the problem.
    is_of_node: bool = False
    # The names of the nodes that the problem takes wholly or partly out of service.
    nodes: tuple[str, ...] = ()
    # The names of the nodes whose absence causes the problem. If another problem has one of them in
    # ``nodes``, this problem is listed below it.
    caused_by: tuple[str, ...] = ()
    # The problems that are listed below this one.
    consequences: tuple["Problem", ...] = ()
    # The description, advice and buttons for the web UI (see ``problem_text.py``).
    what_spans: Spans = ()
    advice_spans: Spans = ()
    actions: tuple[ProblemAction, ...] = ()


def list_partitions(numbers: list[int]) -> str:
    """Formats partition numbers as a phrase, such as "partition 1" or "partitions 1, 2"."""
    return f"partition{'s' * (len(numbers) > 1)} {list_names(str(number) for number in numbers)}"


def list_names(names: Iterable[str]) -> str:
    """Joins names with commas, abbreviating a long list with "and N more"."""
    listed = list(names)
    more = len(listed) - LISTED_MAX
    return ", ".join(listed[:LISTED_MAX]) + (f" and {more} more" if more > 0 else "")
