"""Fails an attempt whose handler has to wait for a shared asyncio lock, event or queue.

Each attempt has its own event loop, which runs only when the server or a step has news for it.
Releasing a shared lock therefore doesn't resume the handler. A retry finds the lock free instead.
"""

import asyncio
from functools import cache
from types import FrameType

from perdure.sdk.errors import OutsideStep
from perdure.sdk.runtime.asyncio_internals import find_primitive_caller, observe_primitives
from perdure.sdk.runtime.loop import DurableLoop
from perdure.sdk.source_location import describe_line, is_users

_OWNER = "_perdure_owner"


@cache
def watch_primitives() -> None:
    """Patches asyncio's primitives, once. They behave as before outside handlers."""
    observe_primitives(_note_creation, _check_wait)


def _note_creation(primitive: object) -> None:
    """Marks a new primitive as belonging to the running handler, if there is one."""
    if isinstance(loop := asyncio._get_running_loop(), DurableLoop):
        vars(primitive)[_OWNER] = loop.token


def _check_wait(primitive: object, frame: FrameType) -> None:
    """Ends the attempt if the program's own code is about to wait for a shared primitive."""
    loop = asyncio._get_running_loop()
    if isinstance(loop, DurableLoop) and (problem := _find_problem(loop, primitive, frame)):
        assert loop.attempt is not None, "it runs steps"
        loop.attempt.abort(OutsideStep(problem))


def _find_problem(loop: DurableLoop, primitive: object, frame: FrameType) -> str | None:
    is_own = vars(primitive).get(_OWNER) is loop.token
    if is_own or loop.attempt is None or not loop.attempt.runs_steps:
        return None
    primitive, caller = find_primitive_caller(frame)
    if caller is not None and caller.f_code.co_qualname == "HandlerThread.run":
        caller = caller.f_locals["self"].waiting_frame
        while caller is not None and not is_users(caller.f_code.co_filename):
            caller = caller.f_back
    if caller is not None and not is_users(caller.f_code.co_filename):
        return None
    return (
        f"{describe_line(caller) if caller else loop.find_caller()} waits for an asyncio "
        f"{type(primitive).__name__} that this handler didn't create, and that can't wake it. Use "
        "a Pool to limit concurrency, an Object for exclusive access or a signal to wait for an "
        "event, or create it in the handler"
    )
