"""Durable timers: each timer of a handler's event loop is a sleep command in the journal."""

import asyncio
from typing import TYPE_CHECKING

import msgspec

from perdure.sdk.protocol import commands
from perdure.sdk.protocol.notifications import Notification

if TYPE_CHECKING:
    from perdure.sdk.runtime.handler_attempt import HandlerAttempt

# The server is notified immediately of a sleep longer than this, the default inactivity timeout.
LONG_TIMER_MS = 60_000


class Timers(msgspec.Struct):
    """The timers of one attempt that have neither fired nor been cancelled."""

    completions: dict[asyncio.TimerHandle, int] = {}
    latest_long: int = -1  # the completion ID of the latest timer longer than ``LONG_TIMER_MS``

    def start(self, attempt: "HandlerAttempt", timer: asyncio.TimerHandle, delay_s: float) -> None:
        """Records a timer, whose callback runs when the server reports that it is due."""
        attempt.check_open()
        completion = attempt.journal.next_completion()
        due_ms = attempt.clock.now_ms() + round(delay_s * 1000)
        attempt.journal.add(commands.sleep(completion, due_ms))
        self.completions[timer] = completion
        if delay_s * 1000 > LONG_TIMER_MS:
            self.latest_long = completion

        def fire(_: Notification) -> None:
            if self.completions.pop(timer, None) is not None:
                attempt.loop.fire(timer)

        attempt.listen(completion, fire)

    def forget(self, attempt: "HandlerAttempt", timer: asyncio.TimerHandle) -> None:
        """Stops waiting for a cancelled timer."""
        completion = self.completions.pop(timer, None)
        if completion is not None:
            attempt.forget_result(completion)
