"""Remembers which threads are working for a handler, and lets them stop its invocation."""

import asyncio
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakKeyDictionary, ref

from perdure.sdk.errors import OutsideStep, SideEffect
from perdure.sdk.runtime.call_origins import is_own_call, module_of
from perdure.sdk.runtime.loop import DurableLoop
from perdure.sdk.runtime.stops import stop_now
from perdure.sdk.source_location import find_user_code

if TYPE_CHECKING:
    from perdure.sdk.runtime.handler_attempt import HandlerAttempt

# These modules start a thread or submit a job on behalf of their caller.
_GO_BETWEENS = (
    *("concurrent.", "multiprocessing.", "threading."),
    *("opentelemetry.instrumentation.threading.", "sentry_sdk.integrations.threading."),
    *("perdure.sdk.runtime.stdlib_patches.", "perdure.sdk.steps.step_threads."),
)


class Delegation(NamedTuple):
    """A handler's use of another thread."""

    loop: "ref[DurableLoop]"
    location: str  # the line that started the thread or submitted the job
    is_own: bool  # the program asked for it, rather than a library or a log handler
    is_recorded: bool  # the journal was already past that line


delegations: "WeakKeyDictionary[Any, Delegation]" = WeakKeyDictionary()
"""The threads that are working for a handler."""


def find_delegation() -> Delegation | None:
    """Returns what a new thread or job inherits, or None unless the caller works for a handler."""
    loop = asyncio._get_running_loop()
    if isinstance(loop, DurableLoop):
        is_recorded = loop.attempt is None or loop.attempt.journal.peek() is not None
        return Delegation(ref(loop), find_user_code(), _is_own(sys._getframe(1)), is_recorded)
    inherited = delegations.get(threading.current_thread()) if delegations else None
    return inherited and inherited._replace(is_own=inherited.is_own and _is_own(sys._getframe(1)))


def find_own_delegation() -> Delegation | None:
    """Returns the current thread's delegation, if the program itself has given it the work."""
    delegation = delegations.get(threading.current_thread()) if delegations else None
    return delegation if delegation is not None and delegation.is_own else None


def run_delegated(
    delegation: Delegation, job: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    """Runs a handler's job in a pool's thread, which may serve other callers afterwards."""
    thread = threading.current_thread()
    delegations[thread] = delegation
    try:
        return job(*args, **kwargs)
    finally:
        del delegations[thread]


def stop_from_thread(delegation: Delegation, problem: str) -> None:
    """Like ``stops.stop``. It also returns if the handler has ended, as the work would be lost.

    Raises:
        OutsideStep: The thread mustn't go on. A ``BaseException`` would hang some thread pools.
    """
    loop = delegation.loop()
    if loop is None or (attempt := loop.attempt) is None or attempt.observer is not None:
        return
    fault = SideEffect(f"{delegation.location} uses a thread that {problem}")
    if delegation.is_recorded:
        attempt.passed_fault = attempt.passed_fault or fault
    elif not attempt.is_over and attempt.outcome is None:
        # The handler may be running, so only its own loop can end the attempt.
        attempt.on_idle.insert(0, partial(stop_now, attempt, fault))
        if loop.outer is not None:
            with suppress(RuntimeError):  # the worker has stopped
                loop.outer.call_soon_threadsafe(_wake, attempt)
        raise OutsideStep(str(fault))


def _wake(attempt: "HandlerAttempt") -> None:
    if not attempt.loop.is_paused:  # otherwise, it is about to be resumed
        attempt.drive()


def _is_own(frame: FrameType | None) -> bool:
    while frame is not None and f"{module_of(frame)}.".startswith(_GO_BETWEENS):
        frame = frame.f_back
    return is_own_call(frame)
