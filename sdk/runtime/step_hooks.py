"""The points at which a host, such as the test fixture, can observe or schedule steps."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from perdure.sdk.retries import Retry

RunAsync = Callable[[Coroutine[Any, Any, Any]], Coroutine[Any, Any, Any]]


class StepHooks:
    """The production behaviour. To change it, give the ``Endpoint`` an instance of a subclass.

    Hooks have no say in whether or where a step is retried, so tests see the same decisions as
    production.
    """

    run_async: RunAsync | None = None
    """If set, runs the coroutines of async steps, for example on another event loop."""

    schedule_result: Callable[[Callable[[], None]], None] | None = None
    """If set, receives the function that sends a step's result, and decides when to call it."""

    starts_processes = True
    """If False, steps with ``process=True`` run in threads."""

    def on_attempt(self, invocation_id: str, step: str) -> None:
        """Called before each attempt of a step."""

    def on_retry(
        self, invocation_id: str, step: str, retry: Retry, failures: int, error: BaseException
    ) -> None:
        """Called when a step has failed and will be retried, by the worker or by the server."""

    async def back_off(self, seconds: float, retry: Retry, failures: int) -> None:
        """Waits out a retry delay in the worker."""
        await asyncio.sleep(seconds)


DEFAULT_HOOKS = StepHooks()
