"""Determines how an invocation ended, and whether it was cancelled.

This module also defines the standard failures that callers receive.
"""

from typing import Literal

from perdure.core.ids import InvocationId, format_invocation_id
from perdure.core.labels import DEADLINE_MESSAGE
from perdure.engine.invocations.notifications import CANCEL_SIGNAL
from perdure.engine.tables.invocations import (
    Cancellation,
    CancelReason,
    Completed,
    Failure,
    InvocationOutcome,
    Progress,
    Result,
    Spec,
    Success,
)
from perdure.engine.tables.journal import signal_suffix
from perdure.engine.tables.partition_store import PartitionStore

CANCELED = Failure(409, "canceled")
DEADLINE_EXCEEDED = Failure(409, DEADLINE_MESSAGE)
KILLED = Failure(409, "killed")
ERASED = Failure(409, "killed")
"""The result of an erased invocation, which is hidden from hooks, history and traces.

It is equal to ``KILLED``, so that callers see an ordinary kill. Test for it with ``is``.
"""
ALREADY_INVOKED = Failure(409, "the workflow method was already invoked")
QUEUE_FULL = Failure(429, "too many calls wait for a limit")
"""The result of a call rejected by a shared pool. The call is treated as if it never existed."""

OutcomeName = Literal["succeeded", "failed", "cancelled", "killed"]
OUTCOME_NAMES: dict[InvocationOutcome, OutcomeName] = {
    InvocationOutcome.SUCCEEDED: "succeeded",
    InvocationOutcome.FAILED: "failed",
    InvocationOutcome.CANCELLED: "cancelled",
    InvocationOutcome.KILLED: "killed",
}
"""The outcomes as SQL and the admin API show them."""

# Handlers and SDKs use both spellings.
_CANCELLED = ("canceled", "cancelled", DEADLINE_MESSAGE)


def missing_result(invocation: InvocationId) -> Failure:
    """Returns the failure for a caller that asks for the result of an unknown invocation.

    An expired invocation leaves no trace, so it can't be told from one that never existed. The
    message is stored in journals, and starts with the words that Restate's server uses.
    """
    id = format_invocation_id(invocation)
    return Failure(404, f"not found: there is no invocation {id}, or its result has expired")


def outcome_of(row: Completed, result: Result | None) -> InvocationOutcome:
    """Returns how a completed invocation ended.

    Rows from before apply version 7 don't store the outcome, so it is inferred from ``result``.
    """
    if row.outcome:
        return InvocationOutcome(row.outcome)
    if row.is_success:
        return InvocationOutcome.SUCCEEDED
    return InvocationOutcome.FAILED if result is None else guess_outcome(result)


def guess_outcome(result: Result) -> InvocationOutcome:
    """Infers an invocation's outcome from its result, for use when no outcome was stored.

    Failures are classified by error code and message. A parent that propagates a child's
    cancellation error therefore counts as cancelled too.
    """
    if isinstance(result, Success):
        return InvocationOutcome.SUCCEEDED
    if result.code == CANCELED.code and result.message.lower() in _CANCELLED:
        return InvocationOutcome.CANCELLED
    if (result.code, result.message) == (KILLED.code, KILLED.message):
        return InvocationOutcome.KILLED
    return InvocationOutcome.FAILED


def cancellation_of(
    store: PartitionStore, invocation: InvocationId, spec: Spec, progress: Progress
) -> Cancellation | None:
    """Returns why and when an unfinished invocation was cancelled, or None if it wasn't."""
    if progress.cancellation is not None:
        return progress.cancellation
    # Before apply version 7, the signal was the only trace of a cancellation.
    if store.notifications.get(invocation, signal_suffix(CANCEL_SIGNAL)) is None:
        return None
    reason = (
        CancelReason.DEADLINE if is_expired(store, invocation, spec) else CancelReason.REQUESTED
    )
    return Cancellation(reason, progress.modified_at_ms)


def is_expired(store: PartitionStore, invocation: InvocationId, spec: Spec) -> bool:
    """Returns whether an unfinished invocation's deadline has passed.

    The deadline counts as passed once its timer has fired. The timer is set when the invocation is
    accepted, so if it is missing, it must have fired.
    """
    if not spec.deadline_ms:
        return False
    return store.timers.get(store.timers.deadline_key(invocation, spec)) is None
