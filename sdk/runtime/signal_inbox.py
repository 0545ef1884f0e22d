"""Matches an invocation's signals and awakeables with the futures that wait for them.

Each signal goes to the oldest unfinished future of its name. Recorded journals depend on this.
"""

from collections import deque
from typing import Any

import msgspec

from perdure.sdk.protocol.notifications import Notification, Read
from perdure.sdk.runtime.loop import DurableFuture
from perdure.sdk.runtime.watcher import Watcher


class SignalInbox(msgspec.Struct):
    """The signals of one attempt, keyed by name or, for awakeables, by number."""

    waiting: dict[int | str, deque[DurableFuture[Any]]] = {}
    _early: dict[int | str, deque[Notification]] = {}  # they arrived before their futures existed
    consumed: dict[str, int] = {}  # how many signals of each name have been given to a future
    has_received: bool = False
    watcher: Watcher | None = None

    @property
    def awaited(self) -> list[int | str]:
        """The signals that have an unfinished future."""
        return [
            name
            for name, futures in self.waiting.items()
            if not all(future.done() for future in futures)
        ]

    @property
    def unclaimed(self) -> list[int | str]:
        """The signals that have arrived, but that no future has taken."""
        return [name for name, notifications in self._early.items() if notifications]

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
        self.waiting.setdefault(name, deque()).append(future)
        if self.watcher is not None and isinstance(name, str):
            self.watcher.on_signal_wait(name)

    def deliver(self, name: int | str, notification: Notification) -> None:
        """Resolves the oldest future that waits for a signal, or buffers the signal."""
        self.has_received = True
        futures = self.waiting.get(name)
        while futures and futures[0].done():
            futures.popleft()
        if not futures:
            self._early.setdefault(name, deque()).append(notification)
            return
        if self.watcher is not None and isinstance(name, str):
            self.watcher.on_signal(name)
        self._settle(futures.popleft(), notification)

    def trim(self, name: int | str) -> deque[DurableFuture[Any]]:
        """Returns a signal's queue, after dropping the finished futures at both of its ends."""
        futures = self.waiting[name]
        for end in (0, -1):
            while futures and futures[end].done():
                del futures[end]
        return futures

    def release(self) -> None:
        """Drops the futures and the watcher, which form reference cycles with the attempt."""
        self.waiting, self.watcher = {}, None

    def _settle(self, future: DurableFuture[Any], notification: Notification) -> None:
        assert future.read is not None
        if isinstance(name := future.signal, str):
            self.consumed[name] = self.consumed.get(name, 0) + 1
        future.settle(future.read, notification)
