"""The oracle's saga, which implements the manual's rules without any code from the SDK."""

import asyncio
import sys
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar
from functools import partial
from typing import Any, NamedTuple, Self, cast

from tests.simulation.harness.product.oracle.delivery import LINK, PlainLoop

from perdure import TerminalError

_SAGAS = ContextVar[tuple["Saga", ...]]("sagas", default=())  # the enclosing blocks
_AWAITS_GROUP = ContextVar["Task | None"]("awaits_group", default=None)
SIBLINGS = ContextVar["Siblings"]("siblings")


class _Work(NamedTuple):
    """A task, step or call."""

    parent: "Task"
    cancel: Callable[[], object]
    ended: asyncio.Future[Any]


class Siblings:
    """The tasks and open sagas of one handler."""

    def __init__(self) -> None:
        self.tasks: list[_Work] = []
        self.sagas: list[Saga] = []
        self.is_cancel_pending = self.is_cancelled = self.has_cancellation_failed = False

    @property
    def has_received_cancel(self) -> bool:
        return self.is_cancelled or self.is_cancel_pending

    async def wait_for_sagas(self, matches: Callable[["Saga"], bool]) -> None:
        while saga := next(filter(matches, self.sagas), None):
            await saga.closed.wait()
            await _running_loop().end_turn()

    async def cancel_all(self) -> None:
        """Cancels the remaining tasks, parents first, and waits until no saga is open."""
        stopping = asyncio.ensure_future(_stop(self.tasks, _current_task()))
        self.tasks.pop()
        await self.wait_for_sagas(bool)
        stopping.cancel()


class Task(asyncio.Task[Any]):
    """A task that only a timeout can cancel while it is cleaning up."""

    def __init__(
        self, loop: PlainLoop, coroutine: Coroutine[Any, Any, Any], **options: Any
    ) -> None:
        self._number = next(loop.numbers)
        super().__init__(coroutine, loop=loop, **options)
        self.is_cleaning_up = self._is_timed_out = self._has_deferred = False
        self.has_recovered = self._is_stopped = False
        self.cancellations = 0  # except for those by its own timeouts
        if siblings := SIBLINGS.get(None):
            siblings.tasks.append(_Work(_current_task(), self.cancel_once, self))
            own(self.cancel_once, self)

    def __hash__(self) -> int:
        return self._number

    def cancel(self, msg: Any = None) -> bool:
        loop, caller = _running_loop(), _current_task()
        is_timeout = bool(loop.expiring or (caller and caller.is_passing_on_timeout))
        if self.is_cleaning_up and not is_timeout:
            self._has_deferred = True
            return False
        self._is_timed_out |= is_timeout
        self.cancellations += loop.expiring is not self
        is_by_own_group = sys._getframe(1).f_code.co_name == "_on_task_done"
        self._is_stopped |= loop.expiring is not self and not is_by_own_group
        self.has_recovered = False
        return super().cancel(msg)

    def uncancel(self) -> int:
        self._is_timed_out = False
        return super().uncancel()

    @property
    def is_unwinding(self) -> bool:
        is_cancelled = self.cancelling() > 0 and (self._is_stopped or self._is_timed_out)
        return is_cancelled and not self.has_recovered

    @property
    def is_passing_on_timeout(self) -> bool:
        """Whether a timeout has reached its task group, which now cancels the children."""
        return self._is_timed_out and _AWAITS_GROUP.get() is self

    def cancel_once(self) -> None:
        if not self.cancellations:
            self.cancel()

    def end_cleanup(self, *, is_cancelled: bool) -> None:
        """Delivers a deferred cancellation at the next ``await``, unless it would be a repeat."""
        if self._has_deferred and not is_cancelled:
            _running_loop().end_turn().add_done_callback(lambda _: self.cancel())
        self.is_cleaning_up = self._has_deferred = False


class Saga:
    """Cancels and awaits what its block has started, and then compensates."""

    def __init__(self, continue_on_error: bool) -> None:
        self.task = _current_task()
        self._earlier_cancellations = self.task.cancellations
        self.is_cleaning_up = False
        self.closed = asyncio.Event()
        self.owned: list[_Work] = []
        self._continue_on_error = continue_on_error
        self._compensations: list[Callable[[], Any]] = []

    @property
    def is_failing(self) -> bool:
        return self.is_cleaning_up or self.task.cancellations > self._earlier_cancellations

    def undo(self, function: Callable[..., Any], *args: Any) -> None:
        self._compensations.append(partial(function, *args))

    async def __aenter__(self) -> Self:
        self._siblings, self._outer = SIBLINGS.get(), _SAGAS.get()
        self._siblings.sagas.append(self)
        _SAGAS.set((*self._outer, self))
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if kind is GeneratorExit:
            return
        _SAGAS.set(())  # no enclosing saga owns the compensations
        is_cancelled = kind is asyncio.CancelledError and self.is_failing
        self.is_cleaning_up = self.task.is_cleaning_up = True
        try:
            if error is not None:
                await _stop(self.owned, self.task)
                await self._compensate()
        finally:
            _SAGAS.set(self._outer)
            self.task.end_cleanup(is_cancelled=is_cancelled)
            self._siblings.sagas.remove(self)
            self.closed.set()

    async def _compensate(self) -> None:
        failures: list[TerminalError] = []
        try:
            while self._compensations and (self._continue_on_error or not failures):
                try:
                    await self._compensations.pop()()
                except TerminalError as failure:
                    failures.append(failure)
        finally:
            if failures and self._siblings.has_received_cancel:
                self._siblings.has_cancellation_failed = True
        if failures:
            raise failures[0]


@contextmanager
def awaiting_group() -> Iterator[None]:
    """Marks the current task as the parent of a task group."""
    _AWAITS_GROUP.set(_current_task())
    try:
        yield
    finally:
        _AWAITS_GROUP.set(None)


def detach(coroutine: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
    """Starts a task that no saga owns, and that has no sagas itself."""
    context = Context()
    context.run(LINK.set, LINK.get())
    return context.run(asyncio.create_task, coroutine)


def is_protected() -> bool:
    """Returns whether the current task is detached or compensating."""
    return SIBLINGS.get(None) is None or _current_task().is_cleaning_up


def own(cancel: Callable[[], object], ended: asyncio.Future[Any]) -> None:
    """Makes the enclosing sagas responsible for a task, step or call."""
    for saga in _SAGAS.get():
        saga.owned.append(_Work(_current_task(), cancel, ended))


async def _stop(work: list[_Work], owner: Task) -> None:
    """Cancels the owner's work, and whatever a task leaves behind, until everything has ended."""
    while running := [each for each in work if not each.ended.done()]:
        for each in running:
            if each.parent is owner or each.parent.done():
                each.cancel()
        await asyncio.wait([each.ended for each in running], return_when=asyncio.FIRST_COMPLETED)


def _running_loop() -> PlainLoop:
    return cast(PlainLoop, asyncio.get_running_loop())


def _current_task() -> Task:
    return cast(Task, asyncio.current_task())
