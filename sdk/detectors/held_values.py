"""Finds out whether a handler can still use an object, from the variables that it may read."""

import dis
from collections.abc import Iterable
from contextvars import copy_context
from functools import lru_cache
from itertools import pairwise
from types import CodeType, FrameType
from typing import Any

from perdure.sdk.detectors.object_graph import is_reachable
from perdure.sdk.runtime.call_origins import is_program_frame
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.runtime.loop import DurableLoop
from perdure.sdk.runtime.pacing import handler_threads

_JUMPS = frozenset(each for each in dis.hasjrel if dis.opname[each] != "JUMP_BACKWARD_NO_INTERRUPT")
TESTS = ("POP_JUMP_", "TO_BOOL", "UNARY_NOT")
"""The prefixes of the names of the instructions that test their operand."""


def holds_any(attempt: HandlerAttempt, targets: Iterable[object]) -> bool:
    """Returns whether a waiting handler can still reach one of ``targets``."""
    held = [value for each in _find_frames(attempt, None) for value in _find_live_values(each)]
    return any(is_reachable(each, [held]) for each in targets)


def may_await(attempt: HandlerAttempt, pending: object, running: FrameType) -> bool:
    """Returns whether anything could await ``pending``. ``running`` is the innermost frame.

    Unfinished expressions and the frames of libraries can't be searched, so a variable also counts
    if an earlier line may have passed it to them.
    """
    held = list[object]()
    for frame in _find_frames(attempt, running):
        names = _find_shared_names(frame.f_code)
        held += _find_live_values(frame)
        held += (value for name, value in frame.f_locals.items() if name in names)
    others = [*copy_context().values(), running.f_globals]
    return is_reachable(pending, [held]) or is_reachable(pending, [others])


def _find_frames(attempt: HandlerAttempt, running: FrameType | None) -> Iterable[FrameType]:
    """Returns the program's frames in a handler's tasks and threads."""
    frames = []
    while running is not None and running.f_code is not DurableLoop.run_until_idle.__code__:
        frames.append(running)
        running = running.f_back
    for task in attempt.loop.tasks.values():
        waiting: Any = task.get_coro()
        while frame := getattr(waiting, "cr_frame", None):
            frames.append(frame)
            waiting = waiting.cr_await
    for thread in [*handler_threads]:
        frame = thread.find_waiting_frame(attempt)  # type: ignore[attr-defined]
        while frame is not None:
            frames.append(frame)
            frame = frame.f_back
    return filter(is_program_frame, frames)


def _find_live_values(frame: FrameType) -> list[Any]:
    """Returns the values of the variables that a frame may still read."""
    names, values = _find_live_names(frame.f_code, frame.f_lasti), frame.f_locals.items()
    # An object's state is stored even if the handler never reads it again.
    return [
        value for name, value in values if name in names or hasattr(type(value), "state_fields")
    ]


@lru_cache(maxsize=4096)
def _find_live_names(code: CodeType, start: int) -> set[str]:
    instructions = [*dis.get_instructions(code)]
    for each in reversed(instructions):  # a loop makes earlier code come next too
        if each.opcode in _JUMPS and each.offset >= start:
            start = min(start, each.argval)
    names = {*code.co_cellvars, *code.co_freevars}
    for each in instructions:
        if each.offset >= start and "LOAD_FAST" in each.opname:
            names.update(each.argval if isinstance(each.argval, tuple) else [each.argval])
    return names


@lru_cache(maxsize=4096)
def _find_shared_names(code: CodeType) -> set[str]:
    """Returns the variables that are read for more than a test, some text or an awakeable's ID."""
    names = set[str]()
    instructions = (each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG")
    for each, following in pairwise(instructions):
        if "LOAD_FAST" in each.opname:
            loaded = each.argval if isinstance(each.argval, tuple) else (each.argval,)
            is_id = (following.opname, following.argval) == ("LOAD_ATTR", "id")
            is_used_up = is_id or following.opname.startswith((*TESTS, "FORMAT_"))
            names.update(loaded[:-1] if is_used_up else loaded)
    return names
