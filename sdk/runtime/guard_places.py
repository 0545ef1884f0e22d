"""Tells a loop that returns to a ``changed()`` guard from a second guard of the same name.

A guard is identified by its whole call stack, because one helper function may serve several guards.
A task's stack continues in the task that created it. Stacks are never stored, so edits can't
invalidate them. Any doubt leaves the invocation on the old branch, which is always safe.
"""

import asyncio
import dis
import sys
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import islice, pairwise
from types import CodeType, FrameType
from typing import Any, NamedTuple

from perdure.sdk.runtime.asyncio_internals import CALLBACK_RUNNER
from perdure.sdk.runtime.loop import DurableLoop
from perdure.sdk.runtime.threads import HandlerThread

_THREAD = HandlerThread.run.__code__
_RUNTIME = __name__.rpartition(".")[0]


class _CallSite(NamedTuple):
    file: str
    function: str
    span: tuple[int, ...]  # the first line and column, followed by the last ones
    code: CodeType


_Stack = list[_CallSite]  # the outermost call comes first


class OldBranch:
    """Tracks where an invocation has taken the old branch of a change.

    Create it at the first guard that returns False. All methods examine the caller's stack.
    """

    def __init__(self, loop: DurableLoop, name: str) -> None:
        self._first = [*_find_stacks(loop)]
        self._later = [
            site._replace(span=span)
            for _, stack in self._first
            for site in stack
            for span in _find_guard_names(site.code, name)
            if span[:2] > site.span[2:]
        ]
        # A later guard that this iteration hasn't reached may come after the loop. It would then
        # stand for all iterations, so they must agree.
        self._unreached = self._later
        self._starts_iteration = True
        self._tasks: set[int] = set()  # those that have taken the branch, and their creators
        self._newest_task = 0  # any task with a higher number was created after the last False

    def enter(self, loop: DurableLoop) -> None:
        """Notes that the current guard returns False."""
        self._tasks.update(_find_lineage(loop))
        self._newest_task = loop.numbers
        if not self._first:
            return
        stack, first = _current_stack(), self._first[0][1]
        ahead = self._later if stack == first else self._unreached
        self._unreached = [guard for guard in ahead if not _is_calling(stack, guard)]
        # If an iteration skipped its opening guard, the first False came from a later one.
        if _precedes(stack, first):
            self._starts_iteration = False

    def can_leave(self, loop: DurableLoop) -> bool:
        """Returns whether a loop is back at the first guard, and no other task is on the branch."""
        if self._unreached or not (self._starts_iteration and self._is_repetition(loop)):
            return False
        lineage = set(_find_lineage(loop))
        while self._tasks:  # finished tasks are dropped, so that each is examined only once
            number = self._tasks.pop()
            if number not in lineage and number in loop.tasks and not loop.tasks[number].done():
                self._tasks.add(number)
                return False
        return True

    def _is_repetition(self, loop: DurableLoop) -> bool:
        for (task, stack), (first_task, first) in zip(
            _find_stacks(loop), self._first, strict=False
        ):
            if stack != first:
                return False
            if task == first_task:
                return True
            if task <= self._newest_task:
                return False  # it is a sibling, not part of a later iteration
        return False


def _find_lineage(loop: DurableLoop) -> Iterator[int]:
    """Yields the numbers of the current task, its creator, and so on, while they are unfinished."""
    task: Any = loop.running_task
    while task is not None:
        yield hash(task)
        task = loop.tasks.get(task.creator)


def _find_stacks(loop: DurableLoop) -> Iterator[tuple[int, _Stack]]:
    """Yields the number and stack of each task in the current lineage."""
    for depth, number in enumerate(_find_lineage(loop)):
        yield number, _stack_of(_awaiting_frames(loop.tasks[number])) if depth else _current_stack()


def _current_stack() -> _Stack:
    return _stack_of(_calling_frames(sys._getframe(1)))


def _calling_frames(frame: FrameType | None) -> list[FrameType]:
    frames = []
    while frame is not None and frame.f_code is not CALLBACK_RUNNER:
        frames.append(frame)
        frame = frame.f_back
    return frames[::-1]


def _awaiting_frames(task: "asyncio.Task[Any]") -> Iterator[FrameType]:
    coroutine: Any = task.get_coro()
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame
        coroutine = coroutine.cr_await


def _stack_of(frames: Iterable[FrameType]) -> _Stack:
    stack: _Stack = []
    for frame in frames:
        if frame.f_code is _THREAD:  # it awaits on behalf of a synchronous handler
            stack += _stack_of(_calling_frames(frame.f_locals["self"].waiting_frame))
        elif not frame.f_globals.get("__name__", "").startswith(_RUNTIME):
            code = frame.f_code
            span = _span(code, frame.f_lasti)
            stack.append(_CallSite(code.co_filename, code.co_qualname, span, code))
    return stack


@lru_cache(maxsize=1024)
def _span(code: CodeType, offset: int) -> tuple[int, ...]:
    # Offsets won't do: the compiler duplicates ``while`` conditions and ``finally`` blocks.
    line, end_line, column, end_column = next(islice(code.co_positions(), offset // 2, None))
    return line or 0, column or 0, end_line or 0, end_column or 0


@lru_cache(maxsize=1024)
def _find_guard_names(code: CodeType, name: str) -> tuple[tuple[int, ...], ...]:
    """Returns the span of the literal ``name`` in each of a function's calls of ``changed``."""
    # The source file may already contain the next release, so only the bytecode can be trusted.
    if name not in code.co_consts:
        return ()
    loads = (each for each in dis.get_instructions(code) if each.opname.startswith("LOAD_"))
    return tuple(
        _span(code, argument.offset)
        for function, argument in pairwise(loads)
        if (function.argval, argument.argval) == ("changed", name)
    )


def _is_calling(stack: _Stack, argument: _CallSite) -> bool:
    """Returns whether one of the calls on a stack has this argument."""
    return any(
        site.code is argument.code and site.span[:2] <= argument.span[:2] <= site.span[2:]
        for site in stack
    )


def _precedes(stack: _Stack, other: _Stack) -> bool:
    """Returns whether ``stack`` comes first in the source of the function where the two diverge."""
    for site, other_site in zip(stack, other, strict=False):
        if site != other_site:
            return site[:2] == other_site[:2] and site.span < other_site.span
    return False
