"""Turns the outcome of a handler's task into the invocation's output command."""

import asyncio
from typing import TYPE_CHECKING

from perdure.sdk.errors import Failure, JournalMismatch, TerminalError
from perdure.sdk.protocol import commands
from perdure.sdk.runtime.attempt_reports import send_handler_report
from perdure.sdk.runtime.expired_results import find_expiry
from perdure.sdk.source_location import find_raising_line

if TYPE_CHECKING:
    from perdure.sdk.runtime.handler_attempt import HandlerAttempt


def make_output(
    attempt: "HandlerAttempt", task: "asyncio.Task[bytes]"
) -> tuple[commands.Command, str] | BaseException:
    """Returns the output command of a finished handler, and its source location.

    If the handler raised an error that only fails the attempt, that error is returned instead.

    Raises:
        JournalMismatch: The handler ended with this error.
    """
    result: bytes | Failure
    location, sagas = "?", attempt.loop.sagas
    if task.cancelled() or (sagas is not None and sagas.has_taken_cancel):
        if attempt.cancellation.is_delivered:
            result = Failure(409, "cancelled", {})
        elif attempt.loop.refusal is None:
            result = Failure(409, "cancelled by its own code", {})
        else:
            return attempt.loop.refusal  # a library has turned the error into a cancellation
    elif (error := task.exception()) is None:
        attempt.steps.check_awaited(attempt.completions_before)
        if attempt.loop.unawaited and attempt.watcher is not None and attempt.runs_steps:
            attempt.watcher.on_unawaited()
        result = task.result()
    elif isinstance(error, TerminalError):
        if (expiry := find_expiry(attempt, error)) is not None:
            return expiry
        result, location = attempt.payloads.encode_error(error), find_raising_line(error)
        send_handler_report(attempt, error)
    elif isinstance(error, JournalMismatch):
        raise error
    else:
        return error
    if sagas is not None:
        attempt.run.has_missed_cancel = sagas.has_taken_cancel and not task.cancelled()
        sagas.reports.add_abandoned()
        if isinstance(result, Failure):
            result = sagas.reports.annotate(result)
    output = commands.output(result)
    signals = attempt.signals.consumed
    if signals and attempt.watcher is not None:
        signals = attempt.watcher.count_read_signals()
    ending = attempt.run.encode_ending(
        attempt.journal.last_signal,
        signals,
        attempt.cancellation.consumed,
        # Without an installation, the deployment may also have workers that ignore digests.
        attempt.signals_digest if attempt.start.installation else None,
    )
    if ending and attempt.start.capabilities.knows_runs:
        output = commands.with_ending(output, ending)
    return output, location
