"""Builds the stack traces that show where a replayed handler failed or is waiting."""

import asyncio
from collections.abc import Hashable, Iterable, Iterator
from typing import Any, Literal

import msgspec

from perdure.proto.step_reports import decode_report
from perdure.sdk.errors import JournalMismatch
from perdure.sdk.runtime.causes import name_error
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.serving.inspection.frames import Frames, ProgramFrames
from perdure.sdk.serving.inspection.recorder import Recorder, ReplayedCommand
from perdure.sdk.serving.inspection.waits import Waits, summarize


class HaltedStack(msgspec.Struct, kw_only=True):
    """A stack trace that shows where a replayed handler failed or is waiting.

    Attributes:
        frames: The frames of user code with their line numbers, innermost last. May be empty.
        error: The exception, if the handler raised one here.
        command: The awaited, failing or mismatched step or call, if any.
        first_awaited: The earliest step or call, if several are awaited together.
        task_count: The number of tasks with this stack. The other attributes describe the first.
    """

    kind: Literal["waiting", "failed"]
    title: str
    frames: Frames
    error: BaseException | None = None
    command: ReplayedCommand | None = None
    first_awaited: ReplayedCommand | None = None
    task_count: int = 1


def find_stacks(
    attempt: HandlerAttempt, recorder: Recorder, error: BaseException | None, *, is_failing: bool
) -> list[HaltedStack]:
    """Returns the stacks of a halted replay, with failures first.

    ``is_failing`` is true if the server has recorded a failed attempt.
    """
    stacks = _find_error_stacks(error, recorder) if error is not None else []
    if attempt.has_ended:
        return stacks
    waiting = _find_waiting_stacks(attempt.loop.tasks.values(), recorder)
    if error is None:
        stacks = _merge(_find_failing_steps(attempt, recorder))
        if is_failing and not stacks:
            waiting += _merge(_find_unfinished_steps(recorder))
    elif not stacks[0].frames and waiting:
        # The handler diverges by waiting, or the result that it awaits can't be read.
        stacks[0].frames = waiting[0].frames
    shown = {(_locate(stack.frames), stack.task_count) for stack in stacks}
    for stack in waiting:
        if (key := (_locate(stack.frames), stack.task_count)) not in shown:
            shown.add(key)
            stacks.append(stack)
    return stacks


def _find_error_stacks(error: BaseException, recorder: Recorder) -> list[HaltedStack]:
    stacks = _merge(_walk_errors(error, recorder.program))
    first = stacks[0]
    first.frames = first.frames or recorder.abort_frames
    if isinstance(error, JournalMismatch):
        first.title, first.command = _describe_mismatch(error), recorder.diverging
        if not first.frames and (ending := find_task_error(recorder.main)) is not None:
            first.frames = recorder.program.of_error(ending)  # it diverges by raising this
    return [first, *(stack for stack in stacks[1:] if stack.frames)]


def _walk_errors(error: BaseException, program: ProgramFrames) -> Iterator[HaltedStack]:
    """Yields a stack for an exception and each chained or grouped exception, depth first."""
    pending, seen = [("", error)], set[int]()
    while pending:
        prefix, error = pending.pop()
        if id(error) in seen:
            continue
        seen.add(id(error))
        frames = program.of_error(error)
        # The SDK raises a terminal error on behalf of an exception that is listed in `final`.
        if not prefix and not frames and error.__cause__ and program.of_error(error.__cause__):
            pending.append(("", error.__cause__))
            continue
        is_cancelled = isinstance(error, asyncio.CancelledError)
        title = prefix + ("Cancelled" if is_cancelled else name_error(error))
        yield HaltedStack(kind="failed", title=title, frames=frames, error=error)
        if error.__cause__ is not None:
            pending.append(("Caused by: ", error.__cause__))
        elif error.__context__ is not None and not error.__suppress_context__:
            pending.append(("While handling: ", error.__context__))
        if isinstance(error, BaseExceptionGroup):
            pending += [("In the group: ", member) for member in reversed(error.exceptions)]


def _describe_mismatch(mismatch: JournalMismatch) -> str:
    """Condenses a multi-line ``JournalMismatch`` message into a one-line title."""
    details = [" ".join(line.split()) for line in str(mismatch).splitlines() if line[:1] == " "]
    return f"Journal mismatch: {'; '.join(details) or mismatch}"


def _find_failing_steps(attempt: HandlerAttempt, recorder: Recorder) -> Iterator[HaltedStack]:
    """Yields the call stack of each step for which the server has recorded failed attempts."""
    report = attempt.start.step_report or attempt.start.attempts_report
    unfinished = recorder.find_unfinished()
    for attempts in decode_report(report).failed_attempts if report else ():
        if (step := unfinished.get(attempts.completion)) is not None:
            title = f'Step "{step.name}" is failing'
            yield HaltedStack(kind="failed", title=title, frames=step.frames, command=step)


def _find_unfinished_steps(recorder: Recorder) -> Iterator[HaltedStack]:
    """Yields the call stack of each step that is in the journal but has no result.

    These are shown when an invocation is failing, but the failing step is unknown.
    """
    for step in recorder.find_unfinished().values():
        if step.kind == "step" and step.index is not None:
            title = f'Step "{step.name}" has no result'
            yield HaltedStack(kind="waiting", title=title, frames=step.frames, command=step)


def _find_waiting_stacks(
    tasks: Iterable["asyncio.Task[Any]"], recorder: Recorder
) -> list[HaltedStack]:
    waits = Waits(recorder)
    groups: dict[Hashable, tuple[HaltedStack, list[str]]] = {}
    for task in tasks:
        if task.done() or (recorder.abort_frames and task is recorder.main):
            continue
        frames, command = recorder.program.of_waiting_task(task), waits.find_command(task)
        if not frames and command is not None:  # the task only wraps a step or call
            frames = command.frames
        if frames or task is recorder.main:
            stack = HaltedStack(kind="waiting", title="", frames=frames, command=command)
            stack.first_awaited = waits.find_first(task)
            groups.setdefault(_locate(frames), (stack, []))[1].append(waits.describe(task))
    for stack, descriptions in groups.values():
        stack.title, stack.task_count = f"Waiting for {summarize(descriptions)}", len(descriptions)
    return [stack for stack, _ in groups.values()]


def find_task_error(task: "asyncio.Task[Any] | None") -> BaseException | None:
    """Returns the exception that ended a task, including ``CancelledError``.

    Returns None if the task is missing, unfinished or successful. asyncio hands out the original
    ``CancelledError`` only once, so a second call returns an error without the task's traceback.
    """
    if task is None or not task.done():
        return None
    if not task.cancelled():
        return task.exception()
    try:
        task.result()
    except asyncio.CancelledError as cancellation:
        return cancellation
    return None


def _merge(stacks: Iterable[HaltedStack]) -> list[HaltedStack]:
    """Combines duplicate stack traces.

    Stacks are duplicates if they have the same location and exception type. Stacks without an
    exception are compared by location and title. The first stack is kept, and its ``task_count``
    field is incremented for each duplicate.
    """
    merged: dict[object, HaltedStack] = {}
    for stack in stacks:
        subject = stack.title if stack.error is None else type(stack.error)
        first = merged.setdefault((subject, _locate(stack.frames)), stack)
        if first is not stack:
            first.task_count += 1
    return [*merged.values()]


def _locate(frames: Frames) -> Hashable:
    return tuple((frame.f_code.co_filename, line) for frame, line in frames)
