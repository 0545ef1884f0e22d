"""Serves the requests that steps make with a client while the test is running the engine."""

import asyncio
from collections.abc import Callable, Collection, Coroutine
from typing import Any, TypeVar

from perdure.sdk.errors import Unreachable
from perdure.sdk.steps.current_step import executing, find_starter, running_step
from perdure.sdk.steps.step_attempt import StepAttempt

T = TypeVar("T")


class StepRequests:
    """Tracks these requests, so that time can be skipped while a step waits for a response."""

    def __init__(self) -> None:
        self._steps = dict[asyncio.Task[Any], StepAttempt | None]()

    async def serve(
        self, send: Callable[[], Coroutine[Any, Any, T]], step: StepAttempt | None
    ) -> T:
        """Makes a request on the engine's loop. ``step`` counts as idle until it is answered.

        Raises:
            Unreachable: The request was interrupted by ``disconnect``.
        """
        request = asyncio.create_task(send())
        self._steps[request] = step
        try:
            await asyncio.wait([request])
        finally:
            request.cancel()
            del self._steps[request]
        if request.cancelled():
            raise Unreachable("the test's engine has stopped")
        return request.result()

    def disconnect(self) -> None:
        """Fails all requests, so that no thread waits forever for an engine that has stopped."""
        for request in self._steps:
            request.cancel()

    def has_busy_step(self, idle_stubs: Collection[StepAttempt | None]) -> bool:
        """Returns whether a step is running without waiting for a response."""
        # Cancellation wakes a coroutine, but not a thread.
        idle = [
            step
            for step in self._steps.values()
            if step is not None
            and (step.has_begun_in_thread or step.is_waiting_for_jobs or not step._should_stop)
        ]
        idle += filter(None, idle_stubs)
        return any(each._attempt not in idle for each in [*executing])


def find_calling_step() -> StepAttempt | None:
    """Returns the unfinished step that the current code belongs to, if any."""
    step = running_step.get() or find_starter()
    return step if isinstance(step, StepAttempt) and not step.is_over else None
