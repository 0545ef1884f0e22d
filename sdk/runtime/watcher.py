"""The points at which an attempt can be watched without affecting its journal."""

import asyncio
from typing import Protocol


class Watcher(Protocol):
    """Callbacks for looking at an attempt. They run on the handler's event loop.

    ``main`` is the handler's own task.
    """

    def on_waiting(self, main: "asyncio.Task[bytes]") -> None:
        """Called when all tasks are waiting, and every notification has been delivered."""

    def on_signal_wait(self, name: str) -> None:
        """Called when a future has joined the queue for a signal."""

    def on_signal(self, name: str) -> None:
        """Called just before a signal resolves the first future in its queue."""

    def on_return(self) -> None:
        """Called when the handler has returned, before its output is recorded."""

    def on_output(self, main: "asyncio.Task[bytes]") -> None:
        """Called when the handler's result or terminal error has been recorded."""
