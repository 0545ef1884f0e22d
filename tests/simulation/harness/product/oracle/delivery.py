"""The oracle's model of when a handler's commands leave it, and when results reach it.

Messages take no noticeable time, unless the comparison is looking for ties. They are held back
only while one of the handler's cancelled steps is stopping, as the manual describes.
"""

import asyncio
import sys
from collections.abc import Callable
from contextvars import Context, ContextVar
from functools import partial
from itertools import count
from typing import Any

from tests.simulation.harness.environment.loop import OrderedLoop

Message = Callable[[], object]

LINK = ContextVar["Link | None"]("link", default=None)
"""The link of the running handler."""

_INSTANT_S = 1e-6


class PlainLoop(OrderedLoop):
    """An event loop and clock. ``sent_at`` has the time of each message."""

    def __init__(self, draw_latency: Callable[[], float]) -> None:
        super().__init__(seed=0)
        self.sent_at: list[float] = []
        self.numbers = count()
        self.expiring: asyncio.Task[Any] | None = None  # the task whose timer is firing
        self._draw_latency = draw_latency
        self._latest = self._turn_end = 0.0

    def now_ms(self) -> int:
        return round(self.time() * 1000)

    def when_idle(self, message: Message) -> None:
        """Runs a callback on its own, once all tasks are waiting."""
        self._latest = max(self._latest, self.time()) + _INSTANT_S
        super().call_at(self._latest, message, context=Context())

    def end_turn(self) -> asyncio.Future[None]:
        """Returns a future that is done once all tasks are waiting, but before the next message."""
        future = self.create_future()
        self._turn_end = max(self._turn_end, self.time()) + _INSTANT_S / 100
        super().call_at(self._turn_end, future.set_result, None)
        return future

    def latency(self) -> float:
        """Returns how long a message takes that is sent now."""
        self.sent_at.append(self.time())
        return self._draw_latency()

    def transmit(self, message: Message, not_before: float = 0) -> None:
        when = max(self.time(), not_before) + self.latency()
        super().call_at(when, self.when_idle, message, context=Context())

    def call_at(
        self, when: float, callback: Any, *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Sets a timer. A handler's timers go through its link."""
        if (link := LINK.get()) is None:
            return super().call_at(when, callback, *args, context=context)
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        link.timers.append(timer)
        asyncio.current_task().has_recovered = sys.exception() is None
        link.send(
            partial(link.deliver, partial(self._fire, link, timer, asyncio.current_task())),
            not_before=when,
        )
        return timer

    def _fire(self, link: "Link", timer: asyncio.TimerHandle, task: asyncio.Task[Any]) -> None:
        may_fire = link.admits_timer(task)
        link.timers[:] = [each for each in link.timers if each is not timer]
        if may_fire and not timer.cancelled():
            self.expiring = task
            timer._run()
            self.expiring = None


class Link:
    """Connects a handler to everything else."""

    def __init__(self, loop: PlainLoop) -> None:
        self._loop = loop
        self._stopping = set[asyncio.Task[Any]]()
        self._held: list[Message] = []
        self.timers: list[asyncio.TimerHandle] = []  # that haven't fired
        self.admits_timer: Callable[[asyncio.Task[Any]], bool] = bool  # takes its owner
        self.has_news = asyncio.Event()

    def send(self, message: Message, not_before: float = 0) -> None:
        self.when_free(partial(self._loop.transmit, message, not_before))

    def deliver(self, message: Message) -> None:
        self._loop.transmit(partial(self.when_free, message))

    def when_free(self, message: Message) -> None:
        self._loop.when_idle(partial(self._pass_on, message))

    def _pass_on(self, message: Message) -> None:
        if self._stopping:
            self._held.append(message)
        else:
            message()
            self.has_news.set()

    def stop(self, step: asyncio.Task[Any]) -> None:
        """Cancels a step, and holds back all messages until it has ended."""
        if step not in self._stopping and step.cancel():
            self._stopping.add(step)
            step.add_done_callback(self._release)

    def is_stopping(self, step: asyncio.Task[Any]) -> bool:
        return step in self._stopping

    def _release(self, step: asyncio.Task[Any]) -> None:
        self._stopping.remove(step)
        while self._held:
            self._loop.transmit(partial(self.when_free, self._held.pop(0)))
