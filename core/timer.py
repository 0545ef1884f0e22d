"""A restartable one-shot timer on the running event loop.

An object that schedules a callback has to store the handle, cancel it before rescheduling, and
forget it when it fires. ``Timer`` does this bookkeeping, so that at most one call is ever pending.
Objects that are created for every call or connection use plain handles, which are cheaper.
"""

import asyncio
from collections.abc import Callable
from typing import TypeVarTuple

Ts = TypeVarTuple("Ts")


class Timer:
    """Schedules one callback at a time. Starting the timer replaces any pending call."""

    __slots__ = ("_handle", "is_pending")

    def __init__(self) -> None:
        self._handle: asyncio.Handle | None = None
        # True from a start until the timer is cancelled or its callback begins. Read-only: it is
        # a plain attribute so that checking it on a hot path doesn't cost a function call.
        self.is_pending = False

    def start(self, delay_s: float, callback: Callable[[*Ts], object], *args: *Ts) -> None:
        """Calls ``callback(*args)`` after ``delay_s`` seconds."""
        self._replace(asyncio.get_running_loop().call_later(delay_s, self._fire, callback, args))

    def start_soon(self, callback: Callable[[*Ts], object], *args: *Ts) -> None:
        """Calls ``callback(*args)`` in the next iteration of the event loop."""
        self._replace(asyncio.get_running_loop().call_soon(self._fire, callback, args))

    def cancel(self) -> None:
        """Cancels the pending call, if there is one. The timer can be started again."""
        if self._handle is not None:
            self._handle.cancel()
            self._handle, self.is_pending = None, False

    def _replace(self, handle: asyncio.Handle) -> None:
        if self._handle is not None:
            self._handle.cancel()
        self._handle, self.is_pending = handle, True

    def _fire(self, callback: Callable[..., object], args: tuple[object, ...]) -> None:
        # Reset first, because the callback may start the timer again.
        self._handle, self.is_pending = None, False
        callback(*args)
