"""Makes step retries respect the limits of the invocation's pools.

A pool may be rate-limited or temporarily on hold. The worker retries steps locally, so it asks the
server for a *permit* before each retry.
"""

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from perdure.proto.frames import MessageType

if TYPE_CHECKING:
    from perdure.sdk.runtime.handler_attempt import HandlerAttempt


class _Waiter(NamedTuple):
    step: str
    failed_attempts: int
    is_resumed: bool
    end_attempt: Callable[[], None]
    is_permitted: "asyncio.Future[bool]"


class RetryPermits:
    """A queue of steps that are waiting for the server's permission to retry.

    Permits are requested one at a time. In a rate-limited pool, starting the invocation's attempt
    has usually counted against the limit. One step that failed in an earlier attempt may therefore
    retry without a permit.

    Permits arrive in the request body, so none can arrive after the body has ended. From then on,
    steps retry freely unless there is a rate limit. With a rate limit, the attempt ends once all
    running steps need a permit, and later attempts retry those steps.
    """

    def __init__(self, attempt: "HandlerAttempt") -> None:
        self._attempt = attempt
        self._loop = asyncio.get_running_loop()
        self._waiters: list[_Waiter] = []
        is_counted = not attempt.start.needs_retry_permit
        self._has_start = attempt.journal.is_rate_limited and is_counted
        self._requested = ""  # the name of the step in the pending permit request
        attempt.journal.on_permit = self._on_permit

    async def wait(
        self, step: str, failed_attempts: int, is_resumed: bool, end_attempt: Callable[[], None]
    ) -> bool:
        """Waits until a step may be retried.

        Returns True once the retry is permitted, or False if the invocation's attempt ends first.

        Args:
            step: The name of the step.
            failed_attempts: How many times the step has failed.
            is_resumed: Whether the step last failed in an earlier attempt of the invocation.
            end_attempt: Fails the invocation's attempt on behalf of the step.
        """
        waiter = _Waiter(step, failed_attempts, is_resumed, end_attempt, self._loop.create_future())
        self._waiters.append(waiter)
        self.update_soon()
        try:
            return await waiter.is_permitted
        finally:
            if waiter.is_permitted.cancelled():
                self.update_soon()

    def update_soon(self) -> None:
        """Schedules a check of which waiting step may retry next.

        The check is deferred, so that steps arriving together are considered together.
        """
        self._loop.call_soon_threadsafe(self._update)  # a handler's thread can cancel steps

    def close(self) -> None:
        """Makes all pending ``wait`` calls return False, because the attempt has ended."""
        self._attempt.journal.on_permit = None
        self._release_all(is_permitted=False)

    def _on_permit(self) -> None:
        self._requested = ""
        if self._waiters:
            self._release(self._waiters[0], is_permitted=True)
        self.update_soon()

    def _update(self) -> None:
        attempt = self._attempt
        if attempt.is_over:
            return
        self._waiters = [each for each in self._waiters if not each.is_permitted.cancelled()]
        if self._has_start and (resumed := [each for each in self._waiters if each.is_resumed]):
            self._has_start = False
            # Prefer the fewest failures, so that a step that always fails can't starve the others.
            self._release(min(resumed, key=lambda each: each.failed_attempts), is_permitted=True)
        if not attempt.journal.is_input_closed:
            step = self._waiters[0].step if self._waiters else ""
            if step != self._requested:
                self._requested = step
                attempt.send_frame(MessageType.PERMIT_REQUEST, step.encode())
        elif not attempt.journal.is_rate_limited:
            self._release_all(is_permitted=True)
        elif self._waiters and len(self._waiters) >= attempt.steps.running_count:
            self._waiters[0].end_attempt()

    def _release(self, waiter: _Waiter, *, is_permitted: bool) -> None:
        self._waiters.remove(waiter)
        if not waiter.is_permitted.done():
            waiter.is_permitted.set_result(is_permitted)

    def _release_all(self, *, is_permitted: bool) -> None:
        while self._waiters:
            self._release(self._waiters[0], is_permitted=is_permitted)
