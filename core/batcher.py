"""Batches work that arrives in quick succession, so that it can share writes and syncs."""

import asyncio
from collections.abc import Callable


class Batcher:
    """Runs callbacks in batches, at most one batch every ``pause_ms``.

    After an idle period, the first batch runs in the next event loop iteration without a delay.
    """

    __slots__ = ("_due", "_is_batching", "_pause")

    def __init__(self, pause_ms: int) -> None:
        self._pause = pause_ms / 1000
        self._due: list[Callable[[], None]] = []
        self._is_batching = False

    def join(self, send: Callable[[], None]) -> None:
        """Schedules the callback ``send`` to run once, as part of the next batch."""
        self._due.append(send)
        if not self._is_batching:
            self._is_batching = True
            asyncio.get_running_loop().call_soon(self._run_batch)

    def _run_batch(self) -> None:
        due, self._due = self._due, []
        self._is_batching = bool(due)
        if due:
            asyncio.get_running_loop().call_later(self._pause, self._run_batch)
        for send in due:
            send()
