"""Pauses an invocation before its handler can produce a wrong result.

A handler can't catch a stop. Work that is already in the journal is never refused, because
in-flight code can't be edited there, so these functions return if an earlier release got past the
same point.
"""

from typing import NoReturn, Protocol

from perdure.sdk.errors import NeedsCorrection, ProgramFault
from perdure.sdk.protocol.journal import Journal
from perdure.sdk.runtime.cancellation import Cancellation


class Stoppable(Protocol):
    """What a stop needs from a ``HandlerAttempt``."""

    journal: Journal
    cancellation: Cancellation
    passed_fault: ProgramFault | None

    def abort(self, error: Exception) -> NoReturn: ...


def stop(attempt: Stoppable, fault: ProgramFault) -> None:
    """Stops for what the handler is about to do, unless a recorded command follows it."""
    if attempt.journal.peek() is None:
        stop_now(attempt, fault)
    attempt.passed_fault = attempt.passed_fault or fault


def stop_after_turn(attempt: Stoppable, fault: ProgramFault) -> None:
    """Stops for what the handler has done since it last waited, unless that was recorded."""
    if not attempt.journal.is_turn_recorded:
        stop_now(attempt, fault)
    attempt.passed_fault = attempt.passed_fault or fault


def stop_now(attempt: Stoppable, fault: NeedsCorrection) -> NoReturn:
    """Stops in any case. The turn's commands are withdrawn, so that a fix can precede them."""
    # The server ends a cancelled handler that fails without having recorded a reaction.
    if not (attempt.journal.is_ended or attempt.cancellation.is_requested):
        attempt.journal.withdraw_turn()
    attempt.abort(fault)
