"""The points at which an attempt can be watched without affecting its journal."""

import asyncio
from types import FrameType
from typing import Protocol


class Watcher(Protocol):
    """Callbacks for looking at an attempt. They run on the handler's event loop.

    ``main`` is the handler's own task. A replay that only checks the code reports only signals.
    """

    def on_waiting(self, main: "asyncio.Task[bytes]") -> None:
        """Called when all tasks are waiting, and every notification has been delivered.

        To keep other turns cheap, this happens only once the handler has waited for a signal, or
        the journal has compared arguments.
        """

    def on_signal_wait(self, name: str) -> None:
        """Called when a future has joined the queue for a signal."""

    def on_signal(self, name: str) -> None:
        """Called just before a signal resolves the first future in its queue."""

    def count_read_signals(self) -> dict[str, int]:
        """Returns the inbox's ``consumed``, less the last signals if nothing has looked at them."""

    def on_value_use(self, pending: object, frame: FrameType) -> None:
        """Called when ``frame`` tests or formats a future or promise. It may stop the handler."""

    def on_unawaited(self) -> None:
        """Called before the output is recorded, if the handler leaves ``unawaited`` futures."""

    def on_output(self, main: "asyncio.Task[bytes]") -> None:
        """Called when the handler's result or terminal error has been recorded."""
