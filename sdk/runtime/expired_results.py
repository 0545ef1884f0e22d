"""Keeps an expired result from being mistaken for a failure.

The server answers with a terminal error if a result has expired. However, an invocation that the
handler sent itself did exist, and has probably succeeded. Compensating for it would refund an order
that has shipped. The handler may catch the error, but otherwise the invocation pauses.
"""

from perdure.sdk.errors import NeedsCorrection, TerminalError
from perdure.sdk.runtime.causes import find_result
from perdure.sdk.runtime.stops import Stoppable
from perdure.sdk.source_location import find_raising_line

_NOT_FOUND = 404
_EXPIRED = "_perdure_expired"


def mark_if_expired(error: TerminalError, sent_id: str) -> None:
    """Marks an error that stands for the missing result of an invocation that the handler sent."""
    if error.code == _NOT_FOUND and f"there is no invocation {sent_id}" in str(error.message):
        vars(error)[_EXPIRED] = sent_id


def find_expiry(attempt: Stoppable, error: BaseException | None) -> NeedsCorrection | None:
    """Returns the error to pause with, if ``error`` is an expired result and nothing more.

    Returns None if the journal is already past this point, or the handler has been cancelled.
    """
    result = find_result(error, (), is_replayed=True)
    if result is None or (sent_id := vars(result).get(_EXPIRED)) is None:
        return None
    if attempt.journal.peek() is not None or attempt.cancellation.is_requested:
        del vars(result)[_EXPIRED]  # once a saga has compensated, the handler has to fail too
        return None
    return NeedsCorrection(
        f"the result of {sent_id} expired before {find_raising_line(result) or 'the handler'} "
        "asked for it, so that call may have succeeded. To continue without the result, catch the "
        "TerminalError with code 404, deploy and resume. To give up, cancel the invocation. To "
        "prevent this, await the result in a task that starts before the long wait"
    )
