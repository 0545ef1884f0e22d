"""Matches an invocation's signals and awakeables with the futures that wait for them.

Each signal goes to the oldest unfinished future of its name. Recorded journals depend on this.
"""

from collections import deque
from typing import Any

import msgspec

from perdure.sdk.protocol.journal import Notification, Read
from perdure.sdk.runtime.loop import DurableFuture


class SignalInbox(msgspec.Struct):
    """The signals of one attempt, keyed by name or, for awakeables, by number."""

    waiting: dict[int | str, deque[DurableFuture[Any]]] = {}
    _early: dict[int | str, deque[Notification]] = {}  # they arrived before their futures existed
    consumed: dict[str, int] = {}  # how many signals of each name have been given to a future

    @property
    def awaited(self) -> list[int | str]:
        """The signals that have an unfinished future."""
        return [
            name
            for name, futures in self.waiting.items()
            if not all(future.done() for future in futures)
        ]

    def expect(self, future: DurableFuture[Any], read: Read) -> None:
        """Registers ``future`` to receive the next signal that matches ``future.signal``.

        ``read`` decodes the signal. If one has already arrived, the future is resolved immediately.
        """
        name = future.signal
        assert name is not None
        future.read = read
        if early := self._early.get(name):
            self._settle(future, early.popleft())
        else:
            self.waiting.setdefault(name, deque()).append(future)

    def deliver(self, name: int | str, notification: Notification) -> None:
        """Resolves the oldest future that waits for a signal, or buffers the signal."""
        futures = self.waiting.get(name)
        while futures:
            future = futures.popleft()
            if not future.done():
                self._settle(future, notification)
                return
        self._early.setdefault(name, deque()).append(notification)

    def _settle(self, future: DurableFuture[Any], notification: Notification) -> None:
        assert future.read is not None
        if isinstance(name := future.signal, str):
            self.consumed[name] = self.consumed.get(name, 0) + 1
        future.settle(future.read, notification)
