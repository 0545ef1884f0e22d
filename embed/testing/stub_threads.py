"""Runs the synchronous stub of a synchronous step in a thread, so that it can use a client.

The event loop blocks until the stub has returned or needs the engine. Stubs that don't use the
engine therefore run one at a time, in the same order in every run of a test.
"""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from functools import partial
from typing import Any

from perdure.core.executor import start_thread
from perdure.embed.testing.step_requests import find_calling_step
from perdure.sdk.steps.current_step import stand_in
from perdure.sdk.steps.step_attempt import StepAttempt

_releases = dict[StepAttempt | None, threading.Event]()  # for the steps that are blocking a loop


async def call_in_thread(function: Callable[[], Any]) -> Any:
    """Calls a step's stub in a new thread. A direct call of the step doesn't change threads."""
    if (step := find_calling_step()) is None or stand_in.get() is not None:
        return function()
    outcome, finished, release = Future[Any](), Future[None](), threading.Event()
    finished.set_running_or_notify_cancel()  # cancelling the step doesn't stop the thread

    def call() -> None:
        _call_into(outcome, function)  # see `freezing_step_threads`, which needs this frame
        finished.set_result(None)
        release.set()

    _releases[step] = release
    try:
        start_thread("perdure-stub", partial(copy_context().run, call))
        release.wait()
    finally:
        del _releases[step]
    if not finished.done():
        await asyncio.wrap_future(finished)  # asyncio's futures would reject a StopIteration
    return outcome.result()


def release_loop() -> None:
    """Lets the event loop continue, if it is blocked by the stub that the caller belongs to."""
    if _releases and (release := _releases.get(find_calling_step())) is not None:
        release.set()


def _call_into(outcome: Future[Any], function: Callable[[], Any]) -> None:
    try:
        outcome.set_result(function())
    except BaseException as error:  # bulkhead: the step raises it
        outcome.set_exception(error)
