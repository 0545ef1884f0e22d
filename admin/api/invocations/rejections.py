"""Explains why the engine has rejected an operator's command."""

from perdure.core.errors import (
    Conflict,
    NotFound,
    PerdureError,
)
from perdure.core.ids import (
    InvocationId,
    format_invocation_id,
)
from perdure.core.left_out import PAUSE_ADVICE
from perdure.engine.commands.actions import OperatorResult


def explain_rejection(target: InvocationId, verb: str, verdict: OperatorResult) -> PerdureError:
    """Returns the error for a ``verb`` that the invocation's status doesn't allow."""
    text = format_invocation_id(target)
    match verdict:
        case OperatorResult.NOT_FOUND:
            return NotFound(f"there is no invocation {text}")
        case OperatorResult.COMPLETED:
            return Conflict(f"{text} has completed: {verb} applies only to in-flight invocations")
        case OperatorResult.NOT_COMPLETED:
            return Conflict(
                f"{text} has not completed yet: {verb} applies only to completed invocations"
            )
        case OperatorResult.SUPERSEDED:
            return Conflict(
                f"{text} can't be rerun, because its workflow key has been used again since: "
                "start the workflow again instead"
            )
        case OperatorResult.KEY_HELD:
            return Conflict(
                f"{text} can't be restarted: another invocation holds its unique key, or is an "
                "unfinished run of its debounced group"
            )
        case _:
            return Conflict(
                f"{text} has not started yet: {verb} applies only to invocations that have started"
                + (f". {PAUSE_ADVICE}" if verb == "pause" else "")
            )
