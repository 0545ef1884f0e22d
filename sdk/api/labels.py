"""Labels and deadlines: ``label()``, and their form in headers and metadata."""

from collections.abc import Mapping
from datetime import UTC, datetime
from functools import partial
from uuid import UUID

from perdure.core.labels import (
    DEADLINE_HEADER,
    DEADLINE_METADATA,
    LABEL_METADATA,
    LABELS_HEADER,
    Labels,
    check_label,
    check_label_count,
    format_labels,
)
from perdure.sdk.options import Duration, to_seconds
from perdure.sdk.runtime.invocation import current
from perdure.sdk.runtime.labels import LabelState, current_labels, warn_unsupported

LabelValues = Mapping[str, str | int | UUID | None]
"""Labels by name. None removes a label."""


def label(labels: LabelValues | None = None, /, **named: str | int | UUID | None) -> None:
    """Sets labels of the running invocation. Calls that it makes from now on inherit them.

        label(stage="approval")

    This records nothing in the journal, so you can add it to a handler with running invocations.

    Args:
        labels: Labels whose names aren't Python identifiers.
        named: Labels by name. None removes a label.

    Raises:
        ValueError: A name is invalid, or a value is too long.
        OutsideHandler: It was called in a step, or outside of a handler.
    """
    invocation, changes = current(), _to_labels({**(labels or {}), **named})
    journal = invocation.journal
    if not invocation.runs_steps:
        return
    if invocation.start.labels is None:
        warn_unsupported(repr(invocation.handler))
        return
    state = invocation.labels = invocation.labels or LabelState("")
    if journal.before_new_command is None:
        journal.before_new_command = state.send
        invocation.on_idle.append(partial(state.send_unless_replaying, journal))
    state.change(changes)
    current_labels.set(state)


def add_option_headers(
    headers: Mapping[str, str] | None,
    labels: LabelValues | None,
    deadline: Duration | datetime | None,
) -> dict[str, str]:
    """Returns the headers of a call with labels or a deadline.

    Raises:
        TypeError, ValueError: A label or the deadline is invalid.
    """
    found = dict(headers or {})
    if labels:
        found[LABELS_HEADER] = format_labels(_to_labels(labels))
    if isinstance(deadline, datetime):
        if deadline.utcoffset() is None:
            raise ValueError("the deadline has no time zone: use datetime.now(UTC) or another zone")
        found[DEADLINE_HEADER] = deadline.astimezone(UTC).isoformat(timespec="milliseconds")
    elif deadline is not None:
        found[DEADLINE_HEADER] = _format_duration(deadline)
    return found


def option_metadata(labels: Mapping[str, str] | None, deadline: Duration | None) -> dict[str, str]:
    """Returns the metadata of a handler that declares labels or a deadline."""
    found = {LABEL_METADATA + name: template for name, template in (labels or {}).items()}
    if deadline is not None:
        found[DEADLINE_METADATA] = _format_duration(deadline)
    return found


def _format_duration(deadline: Duration) -> str:
    """A negative duration, such as the remainder of a budget, has already passed."""
    return f"{max(0, round(to_seconds('deadline', deadline) * 1000))}ms"


def _to_labels(labels: Mapping[str, object]) -> Labels:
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
