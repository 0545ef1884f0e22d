"""Collects the call stacks that the debugger can open, with the most relevant first."""

from collections.abc import Iterator
from pathlib import Path
from traceback import walk_tb
from types import TracebackType
from typing import NamedTuple

from perdure.embed.check.reproduction import Replay
from perdure.sdk.runtime.causes import name_error
from perdure.sdk.serving.inspection.frames import Frames
from perdure.sdk.serving.inspection.recorder import ReplayedCommand
from perdure.sdk.source_location import is_users

_TITLE_CHARACTERS_MAX = 300  # keeps the list of stacks readable


class Stack(NamedTuple):
    """A call stack that the user can open in the debugger, with a title that describes it.

    ``frames`` is a non-empty sequence of ``(frame, line number)`` pairs, innermost last.
    """

    title: str
    frames: Frames

    @property
    def location(self) -> str:
        """The innermost frame's location, such as ``shop.py:41 in buy``."""
        frame, line = self.frames[-1]
        return f"{Path(frame.f_code.co_filename).name}:{line} in {frame.f_code.co_name}"

    @property
    def summary(self) -> str:
        is_long = len(self.title) > _TITLE_CHARACTERS_MAX
        return f"{self.location}: {self.title[:_TITLE_CHARACTERS_MAX]}{'…' if is_long else ''}"

    def to_traceback(self) -> TracebackType:
        """Converts the stack to a traceback for post-mortem debugging."""
        trace = None
        for frame, line in reversed(self.frames):
            trace = TracebackType(trace, frame, max(frame.f_lasti, 0), line)
        assert trace is not None
        return trace


def find_replay_stacks(replay: Replay) -> list[Stack]:
    """Returns the stacks of a replay's failures, followed by the stacks of its waiting tasks."""
    stacks, step = [], replay.failing_step
    if step is not None and step.status == "unfinished":
        stacks.append(Stack(_describe_failing(replay, step), step.frames))
    # Sort exception groups after their members, which are more informative.
    for stack in sorted(
        replay.halted.stacks,
        key=lambda each: (each.kind != "failed", isinstance(each.error, BaseExceptionGroup)),
    ):
        if step is None or stack.command is not step:
            count = f" ({stack.task_count} tasks)" if stack.task_count > 1 else ""
            title = stack.title
            if stack.kind == "failed" and stack.error is None and stack.command is not None:
                title = _describe_failing(replay, stack.command)
            stacks.append(Stack(title + count, stack.frames))
    return [stack for stack in stacks if stack.frames]


def _describe_failing(replay: Replay, step: ReplayedCommand) -> str:
    return f"Step {step.name} (#{replay.index_of(step)}) is failing"  # `runstep` takes that index


def find_step_stacks(name: str, error: BaseException) -> Iterator[Stack]:
    """Yields the stacks of an exception raised by a step that ran locally.

    Chained exceptions and the members of exception groups are included.
    """
    pending, seen = [(f"Step {name} raised ", error)], set[int]()
    while pending:
        prefix, error = pending.pop()
        if id(error) in seen:
            continue
        seen.add(id(error))
        frames = tuple(walk_tb(error.__traceback__))
        frames = tuple(each for each in frames if is_users(each[0].f_code.co_filename)) or tuple(
            each for each in frames if "perdure." not in each[0].f_globals.get("__name__", "")
        )
        if frames:
            yield Stack(prefix + name_error(error), frames)
        if (cause := error.__cause__ or error.__context__) is not None:
            pending.append(("Caused by: ", cause))
        if isinstance(error, BaseExceptionGroup):
            pending += [("In the group: ", each) for each in reversed(error.exceptions)]
