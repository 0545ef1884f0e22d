"""Extracts the stack frames of user code from running tasks, waiting tasks and tracebacks."""

import asyncio
import gc
import inspect
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property
from traceback import walk_tb
from types import FrameType
from typing import Any

from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.runtime.threads import HandlerThread
from perdure.sdk.source_location import is_users

Frames = tuple[tuple[FrameType, int], ...]
"""Frames with their line numbers, outermost first."""

# Beyond these functions, a stack belongs to whatever drives the replay.
_LOOP_ENTRY = HandlerAttempt.drive.__code__
_THREAD_ENTRY = HandlerThread._main.__code__
_THREAD_OWNER = HandlerThread.run.__code__
# These awaitables have no attribute for the coroutine or generator that they drive.
_WRAPPERS = ("coroutine_wrapper", "async_generator_asend", "async_generator_athrow")


class ProgramFrames:
    """Builds stack traces that show only the user's code, without SDK and library frames.

    The package that defines the handler counts as user code, even if it is in ``site-packages``.
    """

    def __init__(self, handler_function: Callable[..., Any]) -> None:
        self._packages = _find_package_paths(handler_function)

    def of_running_task(self) -> Frames:
        """Returns the frames of user code on the current stack.

        If this task is running a coroutine for a synchronous handler, the frames of that handler's
        thread are included.
        """
        frames: list[tuple[FrameType, int]] = []
        for frame, line in _walk_stack(sys._getframe(1)):
            frames.append((frame, line))
            if frame.f_code is _THREAD_OWNER:
                frames += _find_thread_stacks().get(frame.f_locals["self"], ())
        return self._select(frames)

    def of_error(self, error: BaseException) -> Frames:
        return self._select(walk_tb(error.__traceback__))

    def of_waiting_task(self, task: "asyncio.Task[Any]") -> Frames:
        """Returns the frames of user code in which a task is waiting.

        If the task runs a synchronous handler, the frames of that handler's thread are included.
        """
        frames: list[tuple[FrameType, int]] = []
        for frame in walk_awaits(task):
            frames.append((frame, frame.f_lineno))
            if frame.f_code is _THREAD_OWNER:
                frames += self._thread_stacks.get(frame.f_locals["self"], ())
        return self._select(frames)

    @cached_property
    def _thread_stacks(self) -> dict[HandlerThread, list[tuple[FrameType, int]]]:
        return _find_thread_stacks()

    def _select(self, frames: Iterable[tuple[FrameType, int]]) -> Frames:
        return tuple(
            (frame, line)
            for frame, line in frames
            if is_users(path := frame.f_code.co_filename) or path.startswith(self._packages)
        )


def _find_thread_stacks() -> dict[HandlerThread, list[tuple[FrameType, int]]]:
    stacks = map(_walk_stack, sys._current_frames().values())
    return {
        stack[0][0].f_locals["self"]: stack
        for stack in stacks
        if stack[0][0].f_code is _THREAD_ENTRY
    }


def walk_awaits(task: "asyncio.Task[Any]") -> Iterator[FrameType]:
    """Yields the frame of each coroutine in a suspended task's await chain, outermost first.

    ``Task.get_stack`` isn't enough, because it returns only the outermost frame.
    """
    awaitable: Any = task.get_coro()
    while awaitable is not None:
        if type(awaitable).__name__ in _WRAPPERS:
            awaitable = gc.get_referents(awaitable)[0]
        if inspect.iscoroutine(awaitable):
            frame, awaitable = awaitable.cr_frame, awaitable.cr_await
        elif inspect.isasyncgen(awaitable):
            frame, awaitable = awaitable.ag_frame, awaitable.ag_await
        elif inspect.isgenerator(awaitable):
            frame, awaitable = awaitable.gi_frame, awaitable.gi_yieldfrom
        else:
            return
        if frame is not None:
            yield frame


def _walk_stack(frame: FrameType | None) -> list[tuple[FrameType, int]]:
    frames = []
    while frame is not None:
        frames.append((frame, frame.f_lineno))
        if frame.f_code is _LOOP_ENTRY or frame.f_code is _THREAD_ENTRY:
            break
        frame = frame.f_back
    return frames[::-1]


def _find_package_paths(function: Callable[..., Any]) -> tuple[str, ...]:
    """Returns the path prefixes of the top-level package that defines ``function``.

    A package's prefixes are its folders. A standalone module's prefix is its file path. Returns an
    empty tuple for perdure's own functions.
    """
    name = str(getattr(function, "__module__", "")).partition(".")[0]
    module = sys.modules.get(name) if name != "perdure" else None
    if folders := getattr(module, "__path__", None):
        return tuple(folder + os.sep for folder in folders)
    return (path,) if (path := getattr(module, "__file__", None)) else ()
