"""User-facing names and descriptions of cancellation reasons."""

from typing import Literal

from perdure.engine.tables.invocations import (
    CancelReason,
    Completed,
    Inboxed,
    Invocation,
    InvocationOutcome,
    Scheduled,
)

CancelReasonName = Literal[
    "requested", "bulk", "parent", "deadline", "replaced", "abandoned", "schedule"
]

_NAMES: dict[int, CancelReasonName] = {
    CancelReason.REQUESTED: "requested",
    CancelReason.BULK: "bulk",
    CancelReason.PARENT: "parent",
    CancelReason.DEADLINE: "deadline",
    CancelReason.REPLACED: "replaced",
    CancelReason.ABANDONED: "abandoned",
    CancelReason.SCHEDULE: "schedule",
}

CANCEL_PHRASES: dict[CancelReasonName, str] = {
    "requested": "on request",
    "bulk": "by a bulk operation",
    "parent": "by its caller",
    "deadline": "at its deadline",
    "replaced": "by a newer call with the same unique key",
    "abandoned": "because all of its callers left",
    "schedule": "by the next run of its schedule",
}
"""A phrase for each reason, written to follow "cancelled", as in "cancelled by its caller"."""


def cancel_reason_of(row: Invocation) -> CancelReasonName | None:
    """Returns why an invocation was cancelled or is being cancelled, or None if neither applies.

    Also returns None for a cancellation recorded by an older release (before apply version 7),
    which didn't store the reason.
    """
    if isinstance(row, Scheduled | Inboxed) or row.progress.cancellation is None:
        return None
    if isinstance(row, Completed) and row.outcome != InvocationOutcome.CANCELLED:
        return None
    return _NAMES[row.progress.cancellation.reason]
