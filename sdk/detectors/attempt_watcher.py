"""Calls each detector at the right point of an attempt.

These methods run in every attempt, so each first tests whether a detector has anything to look at.
"""

import asyncio

from perdure.sdk.detectors.abandoned_waits import SignalWaits
from perdure.sdk.detectors.awaited import log_unawaited, warn_of_unawaited
from perdure.sdk.detectors.changed_arguments import report_changed_arguments
from perdure.sdk.detectors.dropped_cleanups import warn_of_dropped_cleanup
from perdure.sdk.detectors.dropped_tasks import warn_of_dropped_tasks
from perdure.sdk.detectors.unread_signals import warn_of_unread_signals
from perdure.sdk.runtime.handler_attempt import HandlerAttempt


class AttemptWatcher:
    """The ``Watcher`` of one attempt. It reports nothing in a replay that only checks the code."""

    _waits: SignalWaits | None = None  # created by the first wait for a signal

    def __init__(self, attempt: HandlerAttempt) -> None:
        self._attempt = attempt

    def on_waiting(self, main: "asyncio.Task[bytes]") -> None:
        attempt = self._attempt
        if self._waits is not None and self._waits.contested and attempt.runs_steps:
            self._waits.report_abandoned(main)
        if attempt.journal.arguments is not None and attempt.runs_steps:
            report_changed_arguments(attempt, attempt.journal.arguments)

    def on_signal_wait(self, name: str) -> None:
        self._waits = self._waits or SignalWaits(self._attempt)
        self._waits.note_wait(name)

    def on_signal(self, name: str) -> None:
        if self._waits is not None:
            self._waits.note_signal(name)

    def on_return(self) -> None:
        if self._attempt.loop.unawaited and self._attempt.runs_steps:
            warn_of_unawaited(self._attempt.loop)

    def on_output(self, main: "asyncio.Task[bytes]") -> None:
        attempt = self._attempt
        if not attempt.runs_steps:
            return
        loop = attempt.loop
        loop.on_generator_closed = warn_of_dropped_cleanup
        if loop.unawaited:
            log_unawaited(loop)
        if loop.tasks:
            warn_of_dropped_tasks(loop, main)
        if attempt.signals.has_received or attempt.journal.notifications:
            warn_of_unread_signals(attempt, self._waits)
        if attempt.journal.arguments is not None:
            report_changed_arguments(attempt, attempt.journal.arguments)
