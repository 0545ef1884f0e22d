"""A problem of a cluster, and how its description names nodes and partitions."""

from collections.abc import Iterable
from enum import IntEnum

import msgspec

_LISTED_MAX = 8


class Severity(IntEnum):
    """Urgency of a problem.

    CRITICAL: requests fail, or data may get lost. WARNING: the cluster works, but fewer nodes may
    fail than configured, or a part of a node doesn't do its work. NOTE: an operator has started a
    change, and it isn't finished; or a default setting may not be what the operator wants.
    """

    CRITICAL = 0
    WARNING = 1
    NOTE = 2


class Problem(msgspec.Struct, frozen=True):
    """A problem with its next step: ``advice`` says what an operator should do.

    Attributes:
        is_of_node: Only the node that reports the problem can know of it.
        nodes: The names of the nodes that the problem takes out of service, wholly or in part.
        caused_by: The names of the nodes whose absence leads to the problem. It is listed below
            the problem that has one of them in ``nodes``, or on its own if there is none.
        consequences: The problems that are listed below this one.
    """

    severity: Severity
    what: str
    advice: str
    is_of_node: bool = False
    nodes: tuple[str, ...] = ()
    caused_by: tuple[str, ...] = ()
    consequences: tuple["Problem", ...] = ()


def list_partitions(numbers: list[int]) -> str:
    """Returns "partition 1" or "partitions 1, 2"."""
    return f"partition{'s' * (len(numbers) > 1)} {list_names(str(number) for number in numbers)}"


def list_names(names: Iterable[str]) -> str:
    """Joins names with commas. Of a long list, it only counts the last ones."""
    listed = list(names)
    more = len(listed) - _LISTED_MAX
    return ", ".join(listed[:_LISTED_MAX]) + (f" and {more} more" if more > 0 else "")
