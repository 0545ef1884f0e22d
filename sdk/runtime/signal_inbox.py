"""Matches an invocation's signals and awakeables with the futures that wait for them.

Each signal goes to the oldest unfinished future of its name. Recorded journals depend on this.
"""

import asyncio
from collections import deque
from typing import TYPE_CHECKING, Any

import msgspec

from perdure.sdk import strict_mode
from perdure.sdk.detectors.abandoned_waits import (
    IdleWait,
    find_idle_wait,
    report_unread,
    warn_of_abandoned,
)
from perdure.sdk.protocol.notifications import Notification, Read
from perdure.sdk.runtime.loop import DurableFuture

if TYPE_CHECKING:
    from perdure.sdk.runtime.handler_attempt import HandlerAttempt


class SignalInbox(msgspec.Struct):
    """The signals of one attempt, keyed by name or, for awakeables, by number."""

    waiting: dict[int | str, deque[DurableFuture[Any]]] = {}
    _early: dict[int | str, deque[Notification]] = {}  # they arrived before their futures existed
    consumed: dict[str, int] = {}  # how many signals of each name have been given to a future
    contested: set[int | str] = set()  # a wait has begun behind another one, or an unread signal
    _unread: dict[int | str, deque[IdleWait]] = {}  # they were idle when their signals arrived
    has_received: bool = False
    _warned: set[int | str] = set()
    _reported: set[int | str] = set()

    @property
    def awaited(self) -> list[int | str]:
        """The signals that have an unfinished future."""
        return [
            name
            for name, futures in self.waiting.items()
            if not all(future.done() for future in futures)
        ]

    @property
    def unread(self) -> list[int | str]:
        """The signals that no future has taken, or whose future the handler has never looked at.

        Those that ``report_abandoned`` has reported are left out.
        """
        names = [name for name, notifications in self._early.items() if notifications]
        names += [
            name for name, waits in self._unread.items() if any(each.is_lost for each in waits)
        ]
        return [name for name in names if name not in self._reported]

    def expect(self, future: DurableFuture[Any], read: Read) -> None:
        """Registers ``future`` to receive the next signal that matches ``future.signal``.

        ``read`` decodes the signal. If one has already arrived, the future is resolved immediately.
        """
        name = future.signal
        assert name is not None
        future.read = read
        if early := self._early.get(name):
            self._settle(future, early.popleft())
            return
        futures = self.waiting.setdefault(name, deque())
        if futures or name in self._unread:
            self.contested.add(name)
        futures.append(future)

    def deliver(self, name: int | str, notification: Notification) -> None:
        """Resolves the oldest future that waits for a signal, or buffers the signal."""
        self.has_received = True
        futures = self.waiting.get(name)
        while futures:
            future = futures.popleft()
            if not future.done():
                if isinstance(name, str) and (idle := find_idle_wait(future)):
                    idle.track_reading()
                    self._unread.setdefault(name, deque()).append(idle)
                self._settle(future, notification)
                return
        self._early.setdefault(name, deque()).append(notification)

    def report_abandoned(self, attempt: "HandlerAttempt", main: "asyncio.Task[Any]") -> None:
        """Reports waits that keep a signal from a later wait, once for each name.

        Call this while all tasks are waiting. Only the oldest and the newest wait are compared, so
        that the cost doesn't grow with a long loop or a large ``gather``.
        """
        for name in [*self.contested]:
            futures, unread = self.waiting[name], self._unread.get(name, deque())
            for end in (0, -1):
                while futures and futures[end].done():
                    del futures[end]
            while unread and unread[0].is_read:
                unread.popleft()
            if not futures or name in self._reported:
                self.contested.remove(name)
            elif unread and unread[0].holder.done() and unread[0].is_blocking(futures[-1], main):
                self._reported.add(name)
                report_unread(attempt, unread[0], futures[-1])
            elif strict_mode.is_enabled and name not in self._warned:
                idle = find_idle_wait(futures[0])
                if idle and idle.has_lost_race and idle.is_blocking(futures[-1], main):
                    self._warned.add(name)
                    warn_of_abandoned(idle, futures[-1])

    def release(self) -> None:
        """Drops the futures, which form reference cycles with the attempt."""
        self.waiting, self._unread = {}, {}

    def _settle(self, future: DurableFuture[Any], notification: Notification) -> None:
        assert future.read is not None
        if isinstance(name := future.signal, str):
            self.consumed[name] = self.consumed.get(name, 0) + 1
        future.settle(future.read, notification)
