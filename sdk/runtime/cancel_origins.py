"""Determines why a task is being cancelled.

A timeout may interrupt a saga's compensations, but a sibling's failure may not. asyncio calls
``Task.cancel`` without arguments in both cases, so only the call stack tells them apart.
"""

import asyncio
from types import FrameType
from typing import Any, NamedTuple

# anyio repeats a cancellation in a busy loop until the task gives in, so it can't be deferred.
_TIMEOUTS = ("_on_timeout", "_deliver_cancellation")


class CancelOrigin(NamedTuple):
    """The cause of one call of ``Task.cancel``."""

    is_timeout: bool = False
    # The task's own timeout or task group is only ending a block, after which the task continues.
    is_local: bool = False
    # The task's own group, and the child whose failure it is reacting to.
    group: Any = None
    failed_child: Any = None


def find_origin(task: asyncio.Task[Any], frame: FrameType) -> CancelOrigin:
    """Returns the cause of a cancellation. ``frame`` is the caller of ``task.cancel``."""
    is_direct = True
    # Tasks and ``gather`` forward a cancellation to whatever they are awaiting.
    while frame.f_code.co_name in ("cancel", "cancel_now") and frame.f_back is not None:
        is_direct = is_direct and frame.f_locals.get("self") is task
        frame = frame.f_back
    name = frame.f_code.co_name
    if name in _TIMEOUTS:
        return CancelOrigin(is_timeout=True, is_local=is_direct)
    if not str(frame.f_globals.get("__name__")).startswith("asyncio."):
        return CancelOrigin()
    if name == "_on_task_done" and is_direct:
        names = frame.f_locals
        return CancelOrigin(is_local=True, group=names["self"], failed_child=names["task"])
    if name == "_cancel_and_wait" and frame.f_back is not None:  # ``wait_for``, before Python 3.12
        waiter = frame.f_back.f_locals.get("waiter")
        if waiter is None or not waiter.cancelled():
            return CancelOrigin(is_timeout=True)
    # A task group or ``wait_for`` may be passing on the timeout of the task that it runs in.
    return CancelOrigin(getattr(asyncio.current_task(task.get_loop()), "is_timed_out", False))
