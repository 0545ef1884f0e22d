"""Stops steps that are called in a thread that a handler has started or given work to.

Only the handler's own thread can add to the journal. In any other thread, a step runs as a plain
function, and therefore runs again in every replay.
"""

import asyncio
import threading
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, ref

from perdure.sdk import strict_mode
from perdure.sdk.errors import OutsideStep, SideEffect
from perdure.sdk.runtime.loop import DurableLoop
from perdure.sdk.runtime.stdlib_patches import Job
from perdure.sdk.source_location import find_user_code
from perdure.sdk.steps.current_step import running_step, stand_in


class Delegation(NamedTuple):
    """A handler's use of another thread."""

    loop: "ref[DurableLoop]"
    location: str  # the line that started the thread or submitted the job


delegations: "WeakKeyDictionary[Any, Delegation]" = WeakKeyDictionary()
"""The threads that are working for a handler."""


def find_delegation() -> Delegation | None:
    """Returns what a new thread or job inherits, or None unless the caller works for a handler."""
    loop = asyncio._get_running_loop()
    if isinstance(loop, DurableLoop):
        return Delegation(ref(loop), find_user_code())
    return delegations.get(threading.current_thread()) if delegations else None


def run_delegated(delegation: Delegation, job: Job, /, *args: Any, **kwargs: Any) -> Any:
    """Runs a handler's job in a pool's thread, which may serve other callers afterwards."""
    thread = threading.current_thread()
    delegations[thread] = delegation
    try:
        return job(*args, **kwargs)
    finally:
        del delegations[thread]


def check_not_delegated(step: str, *, is_at_most_once: bool) -> None:
    """Pauses the invocation if a step is about to run unrecorded on behalf of its handler.

    Raises:
        OutsideStep: The step mustn't run. The handler's attempt ends too, because it may never look
            at the thread's result. An at-most-once step raises even if there is no attempt to end.
    """
    delegation = find_delegation()
    if delegation is None or running_step.get() or stand_in.get():
        return  # a step may call other steps directly
    text = (
        f"{delegation.location} runs step {step} in another thread, where it isn't recorded, so "
        "every replay runs it again. Call the step in the handler itself. To run steps "
        f"concurrently, use `{step}.start(...)` with `perdure.sync`, or `asyncio.gather`"
    )
    loop = delegation.loop()
    attempt = loop.attempt if loop is not None else None
    if attempt is not None and (strict_mode.is_enabled or attempt.loop.is_guarded):
        attempt.fault = attempt.loop.refusal = OutsideStep(text)
        raise OutsideStep(text)
    # As with any stop, a line that the journal is already past isn't refused.
    if attempt is not None and not attempt.is_over and attempt.journal.peek() is None:
        attempt.fault = SideEffect(text)
        raise OutsideStep(text)
    if is_at_most_once:
        raise OutsideStep(text)
