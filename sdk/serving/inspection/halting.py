"""Replays a journal, then halts the handler for inspection.

No steps run. The handler's stack frames and local variables stay intact until the inspection ends.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from typing import TypeVar

import msgspec

from perdure.core.clock import SystemClock
from perdure.sdk.errors import Failure
from perdure.sdk.protocol.output import ClosedOutput
from perdure.sdk.protocol.wire import InvalidMessage
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.serving.base_app import BaseApp
from perdure.sdk.serving.inspection.frames import ProgramFrames
from perdure.sdk.serving.inspection.recorder import Recorder, ReplayedCommand
from perdure.sdk.serving.inspection.stacks import HaltedStack, find_stacks, find_task_error
from perdure.sdk.serving.manifest import PROTOCOL_MAX, PROTOCOL_MIN
from perdure.sdk.serving.replay import Recording, name_definition

T = TypeVar("T")


class CannotReplay(Exception):
    """Raised when a replay can't be started. The message is meant to be shown to the user."""


class Halted(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a replay that has stopped, either at the end of its journal or on an error.

    Attributes:
        stacks: One stack trace for each failure, and then one for each waiting task. Empty if the
            handler has returned.
        commands: The steps, calls and sends that the handler made, in order.
        error: The exception that ended the replay, which may be a ``JournalMismatch``, a terminal
            error or a cancellation.
        invocation: The finished attempt. Inside ``with invocation.loop:``, calling a step or
            handler raises ``AttemptOver`` instead of running it.
        recorded_failure: The terminal error at the end of the journal, if any.
    """

    stacks: list[HaltedStack]
    commands: list[ReplayedCommand]
    error: BaseException | None
    attempt: HandlerAttempt
    recorded_failure: Failure | None

    @property
    def definition(self) -> str:
        """The name of the previous definition that was replayed, or "" for the current one."""
        return name_definition(self.attempt)


async def replay_and_halt(
    app: BaseApp,
    recording: Recording,
    on_halt: Callable[[Halted], Awaitable[T] | T],
    *,
    on_start: Callable[[HandlerAttempt], None] | None = None,
    on_command: Callable[[ReplayedCommand], bool | None] | None = None,
) -> T:
    """Replays a journal as far as possible, then calls ``on_halt`` and returns its result.

    Steps don't run, and there is no time limit. ``on_halt`` can examine the
    handler's frames, because cleanup blocks haven't run yet. A synchronous handler runs in a pooled
    thread, so a debugger must call ``threading.settrace`` before any replay.

    Args:
        on_halt: A function or coroutine function, which runs in the caller's task.
        on_start: Called before the handler starts, for example to block side effects, or to
            enable middleware, which is skipped by default.
        on_command: Called within the handler for each command, such as a step or call. Return
            True to record the command's stack. Otherwise, successful commands have no stack.

    Raises:
        CannotReplay: The handler doesn't exist, or the journal is unusable.
    """
    output = _Output()
    attempt, program = _prepare(app, recording, output)
    recorder = Recorder(attempt.journal, recording.frames, program, on_command)
    attempt.observer = recorder
    if on_start is not None:
        on_start(attempt)
    loop = asyncio.get_running_loop()
    loop.call_soon(attempt.end_input)
    await output.closed.wait()
    try:
        error = _find_error(attempt, recorder)
        with attempt.loop:  # an exception's `__str__` is the program's code
            stacks = find_stacks(attempt, recorder, error, is_failing=bool(recording.failure))
        halted = Halted(
            stacks=stacks,
            commands=recorder.commands,
            error=error,
            attempt=attempt,
            recorded_failure=recorder.find_recorded_failure(),
        )
        result = on_halt(halted)
        return await result if inspect.isawaitable(result) else result
    finally:
        await _unwind(attempt)


async def _unwind(attempt: HandlerAttempt) -> None:
    has_ended, exit_middleware = asyncio.Event(), attempt.on_end

    def on_end(task: object) -> None:
        has_ended.set()
        if exit_middleware is not None:
            exit_middleware(task)

    attempt.on_end = on_end
    asyncio.get_running_loop().call_soon(attempt.end_observation)
    await has_ended.wait()


class _Output(ClosedOutput):
    """Discards what the invocation sends."""

    def __init__(self) -> None:
        self.closed = asyncio.Event()

    def close(self) -> None:
        self.closed.set()


def _prepare(
    app: BaseApp, recording: Recording, output: _Output
) -> tuple[HandlerAttempt, ProgramFrames]:
    handler = app.find(recording.service, recording.handler)
    if handler is None:
        raise CannotReplay(f"The program has no handler {recording.service}/{recording.handler}.")
    if not PROTOCOL_MIN <= recording.version <= PROTOCOL_MAX:
        raise CannotReplay(
            f"The journal uses version {recording.version} of the service protocol, which this "
            "SDK doesn't support."
        )
    if not recording.has_begun:
        raise CannotReplay("The invocation hasn't started, so there is nothing to replay.")
    attempt = app.invoke(handler, recording.version, output, SystemClock())
    attempt.runs_steps = attempt.runs_middleware = False
    try:
        attempt.journal.feed(recording.frames)
    except InvalidMessage as error:
        raise CannotReplay(f"The journal is invalid: {error}.") from error
    if not attempt.journal.is_complete:
        raise CannotReplay("The journal is incomplete. Fetch it again.")
    return attempt, ProgramFrames(handler.function)


def _find_error(attempt: HandlerAttempt, recorder: Recorder) -> BaseException | None:
    for error in (recorder.mismatch, attempt.fault):
        if error is not None:
            return error
    return find_task_error(recorder.main)
