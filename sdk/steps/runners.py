"""Calls a step's function on the event loop, in a thread or in a process.

The runner is chosen when the step is declared, and again if a test replaces the function.
"""

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, assert_never

from perdure.sdk.steps.django_connections import is_django_used, run_like_request
from perdure.sdk.steps.step_attempt import StepAttempt
from perdure.sdk.steps.step_call import Runner, StepCall
from perdure.sdk.steps.step_loops import run_on, step_loops
from perdure.sdk.steps.task_exits import ExitScope


async def run_attempt(
    call: StepCall, attempt: StepAttempt, inline: Callable[[], Any] | None
) -> Any:
    """Calls the step's function once, within its middleware and timeouts.

    If the function has already been called inline, ``inline`` reproduces its outcome instead.
    """
    step, options = call.step, call.step.options
    has_limits = options.timeout is not None or options.stall_timeout is not None
    if has_limits:
        attempt.limit(options.timeout, options.stall_timeout)
    match call.runner:
        case _ if inline is not None:
            value = inline()
        case Runner.INLINE | Runner.TASK:
            value = call.wrap(attempt, call.function, is_async=step.is_coroutine_function)()
        case Runner.THREAD:
            function = call.wrap(attempt, call.function, is_async=False)
            with ExitScope(cancels=False):  # the thread may submit coroutines to this loop
                value = await attempt.run_in_thread(function)
        case Runner.PROCESS:
            from perdure.sdk.steps.step_process import run_in_process  # it needs Unix

            run = partial(run_in_process, attempt, step, call.function, partial(_await, attempt))
            value = await call.wrap(attempt, run, is_async=True)()
            call.changed_positions = attempt.changed_positions
        case _:
            assert_never(call.runner)
    # A wrapper or a callable object may be a plain function and still return a coroutine.
    if not inspect.iscoroutine(value):
        return value
    if has_limits or step.is_once:
        work = _hold_result(attempt, value)
        try:
            return await attempt.run_in_task(_await(attempt, work))
        finally:
            if not attempt.is_left_running and inspect.getcoroutinestate(work) == "CORO_CREATED":
                work.close()  # or Python would warn that they were never awaited
                value.close()
    return await _await(attempt, value)


async def run_async(work: Coroutine[Any, Any, Any]) -> Any:
    """Runs an async step's coroutine and returns its result.

    The coroutine runs on the current event loop, unless the ``step_loops`` dictionary names a
    separate loop for steps. If Django is in use, its database connections are managed as in a
    request. If one of the step's tasks calls ``sys.exit()``, this raises its ``SystemExit``.
    """
    work = _raise_task_exits(work)
    if is_django_used():
        work = run_like_request(work)
    if step_loops and (loop := step_loops.get(asyncio.get_running_loop())) is not None:
        return await run_on(loop, work)
    return await work


async def _raise_task_exits(work: Coroutine[Any, Any, Any]) -> Any:
    with ExitScope():
        return await work


async def _hold_result(attempt: StepAttempt, work: Coroutine[Any, Any, Any]) -> Any:
    value = await work
    attempt.hold_result(value)
    return value


def _await(attempt: StepAttempt, work: Coroutine[Any, Any, Any]) -> Coroutine[Any, Any, Any]:
    return (attempt.handler_attempt.steps.hooks.run_async or run_async)(work)
