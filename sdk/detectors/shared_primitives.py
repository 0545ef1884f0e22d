"""Warns when a handler has to wait for an asyncio lock, event or queue that it didn't create.

Each attempt has its own event loop, which runs only when the server or a step has news for it.
Releasing a shared lock therefore doesn't resume the handler. The wait is still allowed, because
the handler may be resumed for another reason, and then finishes.
"""

import asyncio
from functools import cache
from types import FrameType

from perdure.sdk.mistakes import isolating_check, warn_of_mistake
from perdure.sdk.runtime.asyncio_internals import find_primitive_caller, observe_primitives
from perdure.sdk.runtime.loop import DurableLoop
from perdure.sdk.source_location import describe_line, is_users

_OWNER = "_perdure_owner"


@cache
@isolating_check()
def watch_primitives() -> None:
    """Patches asyncio's primitives, once. They behave as before outside handlers."""
    observe_primitives(_note_creation, _check_wait)


def _note_creation(primitive: object) -> None:
    """Marks a new primitive as belonging to the running handler, if there is one."""
    if isinstance(loop := asyncio._get_running_loop(), DurableLoop):
        with isolating_check():
            vars(primitive)[_OWNER] = loop.token


def _check_wait(primitive: object, frame: FrameType) -> None:
    """Warns if the program's own code in a handler is about to wait for a shared primitive."""
    if isinstance(loop := asyncio._get_running_loop(), DurableLoop):
        _check_handler_wait(loop, primitive, frame)


@isolating_check()
def _check_handler_wait(loop: DurableLoop, primitive: object, frame: FrameType) -> None:
    is_own = vars(primitive).get(_OWNER) is loop.token
    if is_own or loop.attempt is None or not loop.attempt.runs_steps:
        return
    primitive, caller = find_primitive_caller(frame)
    if caller is not None and caller.f_code.co_qualname == "HandlerThread.run":
        caller = caller.f_locals["self"].waiting_frame
        while caller is not None and not is_users(caller.f_code.co_filename):
            caller = caller.f_back
    if caller is None or is_users(caller.f_code.co_filename):
        warn_of_mistake(
            "shared-primitive",
            f"{describe_line(caller) if caller else loop.find_caller()} waits for an asyncio "
            f"{type(primitive).__name__} that this handler didn't create. It can't wake the "
            "handler, so the invocation may stall or never finish. Use a Pool to limit "
            "concurrency, an Object for exclusive access, or a signal to wait for an event",
        )
