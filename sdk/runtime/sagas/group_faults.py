"""Keeps a retryable error in a task group from triggering the compensations of sibling tasks.

A group cancels its tasks before anyone knows whether the handler will catch the error. If it
doesn't, the attempt is retried, and the sagas must continue where they were. If it does, they must
compensate. To find out, the tasks unwind in a *dry run*, in which the journal accepts nothing.
Either the error ends the handler, or a journal entry tells the next attempt to unwind for real.
"""

import asyncio

from perdure.proto.runs import SAGA_ERROR_HANDLED
from perdure.sdk.errors import TerminalError
from perdure.sdk.protocol import commands
from perdure.sdk.runtime.asyncio_internals import error_of
from perdure.sdk.runtime.causes import find_result
from perdure.sdk.runtime.handler_attempt import HandlerAttempt


class GroupFaults:
    """The dry run of one attempt."""

    def __init__(self, attempt: HandlerAttempt) -> None:
        self._attempt = attempt
        self._is_handled = False  # a dry run costs a replay, so a run needs at most one
        self._completion = 0  # the first unused completion ID, once the dry run has begun

    @property
    def is_dry_run(self) -> bool:
        return self._completion > 0

    def on_abort(self, error: Exception) -> None:
        """Begins the dry run if needed. A task group is about to cancel a task due to ``error``."""
        attempt, journal = self._attempt, self._attempt.journal
        final = attempt.handler.final if attempt.handler is not None else ()
        if self._is_handled or attempt.is_over or find_result(error, final, is_replayed=True):
            return
        if journal.peek() is not None:
            self._is_handled = bool(attempt.record_if_new(SAGA_ERROR_HANDLED, lambda: b"true"))
            return
        is_cancelled = attempt.cancellation.is_requested or journal.has_cancel()
        # The dry run has to finish within one turn of the event loop.
        if not (is_cancelled or attempt.threads or attempt.loop.is_held):
            self._completion, journal.is_ended = journal.last_completion + 1, True

    def conclude(self, main: asyncio.Task[bytes]) -> None:
        """Ends the attempt once the tasks have unwound as far as they can."""
        attempt, journal, error = self._attempt, self._attempt.journal, error_of(main)
        journal.is_ended = False
        if isinstance(error, Exception) and not isinstance(error, TerminalError):
            attempt.fault = error
        else:
            kind, payload = commands.run(self._completion, SAGA_ERROR_HANDLED)
            journal.send(kind, payload + journal.stamp)
            journal.propose(self._completion, b"true")
            attempt.replay_after(self._completion)
