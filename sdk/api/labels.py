"""Labels and deadlines, and their encoding in headers and handler metadata."""

from collections.abc import Mapping
from datetime import UTC, datetime
from functools import partial
from uuid import UUID

from perdure.core.labels import (
    DEADLINE_METADATA,
    LABEL_METADATA,
    Labels,
    check_label,
    check_label_count,
)
from perdure.sdk.options import Duration, to_seconds
from perdure.sdk.own_log import warn_unsupported
from perdure.sdk.runtime.handler_attempt import current
from perdure.sdk.runtime.labels import LabelState, current_labels

LabelValues = Mapping[str, str | int | UUID | None]
"""A mapping of label names to values. A value of None removes the label."""


def label(labels: LabelValues | None = None, /, **named: str | int | UUID | None) -> None:
    """Sets searchable labels on the current invocation.

        label(stage="approval")

    Calls that the invocation makes afterwards inherit the labels. Nothing is recorded in the
    journal, so you can safely add this to a handler that has in-flight invocations.

    Args:
        labels: An optional mapping, for labels whose names aren't Python identifiers.
        named: Labels as keyword arguments. A value of None removes the label.

    Raises:
        ValueError: A name is invalid or a value is too long.
        OutsideHandler: This function was called in a step or outside a handler.
    """
    attempt, changes = current(), to_labels({**(labels or {}), **named})
    journal = attempt.journal
    if not attempt.runs_steps:
        return
    if not attempt.start.capabilities.supports_labels:
        warn_unsupported(repr(attempt.handler), "label()")
        return
    state = attempt.labels = attempt.labels or LabelState("")
    if journal.before_new_command is None:
        journal.before_new_command = state.send
        attempt.on_idle.append(partial(state.send_unless_replaying, journal))
    state.change(changes)
    current_labels.set(state)


def option_metadata(labels: Mapping[str, str] | None, deadline: Duration | None) -> dict[str, str]:
    """Converts the ``labels`` and ``deadline`` options to handler metadata."""
    found = {LABEL_METADATA + name: template for name, template in (labels or {}).items()}
    if deadline is not None:
        found[DEADLINE_METADATA] = format_deadline(deadline)
    return found


def format_deadline(deadline: Duration | datetime) -> str:
    """Formats a deadline for the server, as an ISO 8601 time or a duration such as ``1500ms``.

    A negative duration becomes ``0ms``, which means that the deadline has already passed.
    """
    if not isinstance(deadline, datetime):
        return f"{max(0, round(to_seconds('deadline', deadline) * 1000))}ms"
    if deadline.utcoffset() is None:
        raise ValueError("the deadline has no time zone: use datetime.now(UTC) or another zone")
    return deadline.astimezone(UTC).isoformat(timespec="milliseconds")


def to_label_filter(labels: LabelValues) -> dict[str, str]:
    """Validates ``labels`` and converts them to a search filter with string values.

    Raises ``ValueError`` if a value is empty or None. Empty labels are never stored, so such a
    filter could never match.
    """
    found = dict(to_labels(labels))
    for name, value in found.items():
        if not value:
            raise ValueError(f"the filter for label {name!r} needs a value, not {labels[name]!r}")
    return found


def to_labels(labels: Mapping[str, object]) -> Labels:
    """Validates labels and converts their values to strings. None becomes an empty string.

    Raises:
        TypeError, ValueError: A label is invalid.
    """
    found: list[tuple[str, str]] = []
    for name, value in labels.items():
        if not isinstance(value, str | int | UUID | None):
            raise TypeError(f"label {name!r} must be a str, an int, a UUID or None, not {value!r}")
        if isinstance(value, bool):
            value = "true" if value else "false"  # as in a template
        text = "" if value is None else str.__str__(value) if isinstance(value, str) else str(value)
        check_label(name, text)
        found.append((name, text))
    check_label_count(tuple(each for each in found if each[1]))
    return tuple(found)
