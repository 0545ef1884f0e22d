"""A deterministic event loop on virtual time, without sockets or sleeping.

When no callback is ready, time jumps to the next timer. Ready callbacks run in an order drawn from
the seed, so one seed always gives the same schedule.

The loop uses private names of asyncio's ``BaseEventLoop`` (``_ready``, ``_run_once``,
``_stopping``, ``_process_events``, ``_write_to_self``) and of its handles. ``test_loop.py`` fails
if a new Python changes them. A simulated second has a few hundred callbacks, so this loop does less
around each than asyncio.

``OWNER``, a context variable, says to which simulated process a callback belongs. A stopped process
runs no callbacks. When it continues, all that are due run at once, as after SIGSTOP.
"""

import asyncio
import heapq
import random
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from contextvars import Context, ContextVar, copy_context
from typing import Any, TypeVar, TypeVarTuple, Unpack

T = TypeVar("T")
Ts = TypeVarTuple("Ts")
OWNER: ContextVar[object] = ContextVar("OWNER", default=None)
_CLEANUPS_MAX = 20
_RESOLUTION_SECONDS = 1e-9


class Deadlock(Exception):
    """All tasks wait and no timer is set, so nothing can ever run again."""


class _Handle(asyncio.Handle):
    """A callback to run, without asyncio's data for debugging."""

    __slots__ = ()

    _callback: Callable[..., object] | None
    _args: Sequence[Any]
    _cancelled: bool
    _context: Context
    _repr = None
    _source_traceback = None

    def __init__(
        self, callback: Callable[..., object], args: tuple[Any, ...], context: Context | None
    ) -> None:
        self._callback = callback
        self._args = args
        self._context = copy_context() if context is None else context
        self._cancelled = False

    def cancel(self) -> None:
        self._cancelled = True
        self._callback = None
        self._args = ()


class _Timer(asyncio.TimerHandle):
    """A callback that runs at a given time."""

    __slots__ = ()

    _callback: Callable[..., object] | None
    _args: Sequence[Any]
    _cancelled: bool
    _context: Context
    _loop: "SimLoop"
    _scheduled: bool
    _repr = None
    _source_traceback = None

    def __init__(
        self,
        when: float,
        callback: Callable[..., object],
        args: tuple[Any, ...],
        loop: "SimLoop",
        context: Context | None,
    ) -> None:
        self._when = when
        self._callback = callback
        self._args = args
        self._loop = loop
        self._context = copy_context() if context is None else context
        self._cancelled = False
        self._scheduled = True

    def cancel(self) -> None:
        if not self._cancelled:
            self._cancelled = True
            self._callback = None
            self._args = ()
            if self._scheduled:
                self._loop.timers_cancelled += 1


class _Task(asyncio.Task[Any]):
    """A task with its number as hash, so that sets of tasks have the same order in each run."""

    number = 0

    def __hash__(self) -> int:
        return self.number


class SimLoop(asyncio.BaseEventLoop):
    """An event loop that starts at virtual second 0. ``failures`` collects exceptions of
    callbacks."""

    _ready: deque[_Handle | _Timer]

    def __init__(self, seed: int) -> None:
        super().__init__()
        self._now = 0.0
        self._dice = random.Random(seed)
        self._draw = self._dice.getrandbits
        self._timers: list[tuple[float, int, _Timer]] = []
        self._timers_made = 0
        self._tasks_made = 0
        self.timers_cancelled = 0  # of those that are still in the heap
        self._stopping = False
        self._stopped: dict[object, list[_Handle | _Timer]] = {}
        self._dead: set[object] = set()
        self.failures: list[BaseException] = []
        self.set_exception_handler(self._collect)
        self.set_task_factory(self._make_task)

    def time(self) -> float:
        return self._now

    # Called for each future and task: without a function of Python.
    get_debug = staticmethod(bool)

    def _make_task(
        self, _: asyncio.AbstractEventLoop, work: Any, **options: Any
    ) -> asyncio.Task[Any]:
        # The number is set first, because the constructor adds the task to a set.
        self._tasks_made += 1
        made = _Task.__new__(_Task)
        made.number = self._tasks_made
        made.__init__(work, loop=self, **options)
        return made

    def call_soon(
        self,
        callback: Callable[[Unpack[Ts]], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> asyncio.Handle:
        handle = _Handle(callback, args, context)
        ready = self._ready
        ready.append(handle)
        # Any ready callback may run next. Those of one task stay in order, because each task has at
        # most one of them. This draws as ``randrange`` does.
        count = len(ready)
        bits = count.bit_length()
        place = self._draw(bits)
        while place >= count:
            place = self._draw(bits)
        if place:
            ready.rotate(-place)
        return handle

    def call_soon_threadsafe(
        self,
        callback: Callable[[Unpack[Ts]], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> asyncio.Handle:
        return self.call_soon(callback, *args, context=context)

    def call_later(
        self,
        delay: float,
        callback: Callable[[Unpack[Ts]], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        return self.call_at(self._now + delay, callback, *args, context=context)

    def call_at(
        self,
        when: float,
        callback: Callable[[Unpack[Ts]], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        handle = _Timer(when, callback, args, self, context)
        self._timers_made += 1
        heapq.heappush(self._timers, (when, self._timers_made, handle))
        return handle

    def stop_owner(self, owner: object) -> None:
        """Holds back all callbacks of a process until ``continue_owner``."""
        self._stopped.setdefault(owner, [])

    def continue_owner(self, owner: object, pace_seconds: float = 0.0) -> None:
        """Runs the callbacks that were held back, in order.

        With ``pace_seconds`` they run one after the other, each within that time. New callbacks
        don't wait for them.
        """
        waiting = self._stopped.pop(owner, [])
        if not pace_seconds:
            self._ready.extend(waiting)
            return
        at = self._now
        for handle in waiting:
            at += pace_seconds * self._dice.random()
            self.call_at(at, self._perform, handle)

    def drain_owner(self, owner: object) -> None:
        """Runs the remaining callbacks of a killed process. Their failures are ignored."""
        self._dead.add(owner)
        self.continue_owner(owner)

    def kill_owner(self, owner: object) -> None:
        """Drops all callbacks of a process, now and in future, as after SIGKILL."""
        self._dead.add(owner)
        self.stop_owner(owner)

    def is_stopped(self, owner: object) -> bool:
        return owner in self._stopped

    def discard(self) -> None:
        """Closes all tasks without running them, as if the machine lost its power."""
        closed = set[asyncio.Task[Any]]()
        while tasks := asyncio.all_tasks(self) - closed:  # a `finally` block may start another
            closed |= tasks
            for task in tasks:
                task._log_destroy_pending = False
                _close(task.get_coro())
        self._ready.clear()
        self._stopped.clear()
        self._timers.clear()
        self.close()

    def _run_once(self) -> None:
        """Runs all ready callbacks. If there are none, time first jumps to the next timer. Repeats
        that until the loop stops."""
        ready, timers, pop = self._ready, self._timers, heapq.heappop
        while True:
            if self.timers_cancelled > len(timers) // 2:
                self._drop_cancelled()
            while timers and timers[0][2]._cancelled:
                pop(timers)
                self.timers_cancelled -= 1
            if not ready and not self._stopping:
                if not timers:
                    raise Deadlock("every task waits and no timer is set")
                self._now = max(self._now, timers[0][0])
            due = self._now + _RESOLUTION_SECONDS
            while timers and timers[0][0] < due:
                handle = pop(timers)[2]
                handle._scheduled = False
                if handle._cancelled:
                    self.timers_cancelled -= 1
                else:
                    ready.append(handle)
            for _ in range(len(ready)):
                self._perform(ready.popleft())
            if self._stopping:
                return

    def _perform(self, handle: _Handle | _Timer) -> None:
        if handle._cancelled:
            return
        if self._stopped:
            waiting = self._stopped.get(handle._context.get(OWNER))
            if waiting is not None:
                waiting.append(handle)
                return
        try:
            handle._context.run(handle._callback, *handle._args)
        except (SystemExit, KeyboardInterrupt):
            if handle._context.get(OWNER) not in self._dead:
                raise
        except BaseException as failure:
            self._collect(self, {"exception": failure, "handle": handle})

    def _drop_cancelled(self) -> None:
        self._timers[:] = [entry for entry in self._timers if not entry[2]._cancelled]
        heapq.heapify(self._timers)
        self.timers_cancelled = 0

    def _process_events(self, events: list[Any]) -> None:
        """Required by asyncio; there are no I/O events."""

    def _write_to_self(self) -> None:
        """Required by asyncio; the loop never sleeps."""

    def _collect(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        failure = context.get("exception")
        if isinstance(failure, SystemExit):
            return  # the loop raised it already, or its process was killed
        self.failures.append(failure or RuntimeError(str(context.get("message"))))


class OrderedLoop(SimLoop):
    """A simulated loop that keeps asyncio's order of callbacks, which handlers rely on."""

    def call_soon(
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        handle = _Handle(callback, args, context)
        self._ready.append(handle)
        return handle


def _close(work: Any) -> None:
    for _ in range(_CLEANUPS_MAX):
        try:
            work.close()
        except (Exception, SystemExit):
            continue  # it waits or fails during cleanup, which is ignored
        return


def run(seed: int, main: Callable[[SimLoop], Coroutine[Any, Any, T]]) -> T:
    """Runs ``main`` on a new loop and returns its result. Raises the first failure of any
    callback."""
    loop = SimLoop(seed)
    asyncio.set_event_loop(None)
    try:
        result = loop.run_until_complete(main(loop))
        if loop.failures:
            raise loop.failures[0]
        return result
    finally:
        loop.discard()
