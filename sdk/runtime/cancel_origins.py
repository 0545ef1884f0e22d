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
    group: Any = None  # the task group that is cancelling its children or its own task
    failed_child: Any = None  # set only in the latter case
    error: BaseException | None = None  # what the group is reacting to
    # From Python 3.13 on, a failed group renews any cancellation that its own task has received.
    is_renewal: bool = False

    def is_obsolete(self, task: asyncio.Task[Any]) -> bool:
        """Returns whether the task has left the block that this cancellation was meant to end."""
        if self.is_renewal:
            return not task.cancelling()
        return self.failed_child is not None and bool(self.group._exiting)

    def spares(self, task: object) -> bool:
        """Returns whether a task is only waiting for the group, and will receive its error."""
        return task is self.group._parent_task and bool(self.group._exiting)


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
        return CancelOrigin(
            is_local=True, group=names["self"], failed_child=names["task"], error=names["exc"]
        )
    running = asyncio.current_task(task.get_loop())
    if running is task:
        return CancelOrigin(is_local=True, is_renewal=True)
    if name == "_cancel_and_wait" and frame.f_back is not None:  # ``wait_for``, before Python 3.12
        waiter = frame.f_back.f_locals.get("waiter")
        if waiter is None or not waiter.cancelled():
            return CancelOrigin(is_timeout=True)
    # A task group or ``wait_for`` may be passing on the timeout of the task that it runs in.
    origin = CancelOrigin(is_timeout=getattr(running, "is_timed_out", False))
    if name == "_abort" and frame.f_back is not None:
        return origin._replace(group=frame.f_locals["self"], error=frame.f_back.f_locals["exc"])
    return origin
