"""Calls each detector at the right point of an attempt.

These methods run in every attempt, so each first tests whether a detector has anything to look at.
"""

import asyncio
from types import CodeType, FrameType

import msgspec

from perdure.sdk.detectors.abandoned_waits import SignalWaits
from perdure.sdk.detectors.awaited import log_unawaited, warn_of_unawaited
from perdure.sdk.detectors.changed_arguments import report_changed_arguments
from perdure.sdk.detectors.dropped_cleanups import warn_of_dropped_cleanup
from perdure.sdk.detectors.dropped_tasks import warn_of_dropped_tasks
from perdure.sdk.detectors.unread_signals import warn_of_unread_signals
from perdure.sdk.runtime.handler_attempt import HandlerAttempt


class AttemptWatcher(msgspec.Struct):
    """The ``Watcher`` of one attempt."""

    attempt: HandlerAttempt
    waits: SignalWaits | None = None  # created by the first wait for a signal
    checked_uses: set[tuple[CodeType, int]] = set()

    def on_waiting(self, main: "asyncio.Task[bytes]") -> None:
        if self.waits is not None and self.waits.contested:
            self.waits.report_abandoned(main)
        if self.attempt.journal.arguments is not None:
            report_changed_arguments(self.attempt, self.attempt.journal.arguments)

    def on_signal_wait(self, name: str) -> None:
        self.waits = self.waits or SignalWaits(self.attempt)
        self.waits.note_wait(name)

    def on_signal(self, name: str) -> None:
        if self.waits is not None:
            self.waits.note_signal(name)

    def count_read_signals(self) -> dict[str, int]:
        return self.attempt.signals.consumed if self.waits is None else self.waits.count_read()

    def on_value_use(self, pending: object, frame: FrameType) -> None:
        from perdure.sdk.detectors.pending_values import check_use  # rarely needed

        check_use(self.attempt, pending, frame, self.checked_uses)

    def on_unawaited(self) -> None:
        warn_of_unawaited(self.attempt.loop)

    def on_output(self, main: "asyncio.Task[bytes]") -> None:
        attempt = self.attempt
        loop = attempt.loop
        loop.on_generator_closed = warn_of_dropped_cleanup
        if loop.unawaited:
            log_unawaited(loop)
        if loop.tasks:
            warn_of_dropped_tasks(loop, main)
        if attempt.signals.has_received or attempt.journal.notifications:
            warn_of_unread_signals(attempt, self.waits)
        if attempt.journal.arguments is not None:
            report_changed_arguments(attempt, attempt.journal.arguments)
