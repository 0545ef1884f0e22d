"""The oracle's rule for the tasks that outlast their handler. See "Background tasks" in the manual.

Only asyncio's own record of what awaits a future is read with the SDK's help.
"""

import asyncio
from collections.abc import Iterator
from typing import Any, Literal

from tests.simulation.harness.product.oracle.delivery import Link

from perdure.sdk.runtime.asyncio_internals import callbacks_of, outer_of, sleeper_of
from perdure.sdk.runtime.waiting import find_listeners, walk_listeners

Future = asyncio.Future[Any]
Kind = Literal["step", "call", "message"]


class Leftovers:
    """What a handler's tasks are waiting for, and which of it still matters."""

    def __init__(self, link: Link) -> None:
        self.awaited: dict[Future, Kind] = {}
        self.raced, self.shielded, self.concurrent = set[Future](), set[Future](), set[Future]()
        self.dropped = set[Future]()  # their results are never delivered
        self.is_waiting = self.has_returned = self.is_cancelled = self.awaits_sagas = False
        self.supervisor: asyncio.Task[Any] | None = None  # its timer limits the wait
        self._link = link
        link.admits_timer = self._admits_timer

    def find_work(self) -> Iterator[Future]:
        sleepers = (sleeper_of(each) for each in self._link.timers if not each.cancelled())
        futures = [*self.awaited, *filter(None, sleepers)]
        return filter(self._is_work, (each for each in futures if not each.done()))

    def detach_shields(self) -> None:
        for inner in self.shielded:
            for callback in callbacks_of(inner):
                outer = outer_of(callback)
                if outer is not None and not self._is_needed(outer):
                    inner.remove_done_callback(callback)

    def begin_wait(self) -> None:
        self.is_waiting = True
        steps = [future for future, kind in self.awaited.items() if kind == "step"]
        self.dropped.update(filter(self._is_unneeded, steps))

    def admits(self, future: Future) -> bool:
        if self.is_waiting and not self.awaits_sagas and self._is_unneeded(future):
            self.dropped.add(future)
        return future not in self.dropped

    def _admits_timer(self, owner: asyncio.Task[Any]) -> bool:
        if not self.is_waiting or self.awaits_sagas or owner is self.supervisor:
            return True
        return any(owner in walk_listeners(each) for each in self.find_work())

    def _is_unneeded(self, future: Future) -> bool:
        return bool(find_listeners(future) or future in self.raced) and not self._is_work(future)

    def _is_work(self, future: Future) -> bool:
        kind, waiters = self.awaited.get(future, "message"), [*walk_listeners(future)]
        tasks = [each for each in waiters if isinstance(each, asyncio.Task)]
        is_cleanup = any(task.is_unwinding for task in tasks)
        if future in self.dropped or (kind == "call" and not tasks):
            return False
        if kind == "message":
            return is_cleanup and not self.has_returned
        return self._is_needed(future)

    def _is_needed(self, future: Future) -> bool:
        waiters = [*walk_listeners(future)]
        if any(each in self.shielded or getattr(each, "is_unwinding", False) for each in waiters):
            return True
        ends = {each for each in waiters if not find_listeners(each)} - self.raced
        is_background = bool(ends - {future}) or future in ends & self.concurrent
        return is_background and self.has_returned and not self.is_cancelled
