"""Reproduces an invocation's failure by replaying its journal locally.

Used by ``perdure debug`` and by the regression tests that it generates.
"""

import asyncio
import re
import sys
from collections.abc import Callable, Collection, Iterator
from contextvars import Context, copy_context
from functools import cached_property
from types import TracebackType
from typing import Any, TypeVar

from perdure.embed.check.local_steps import run_locally
from perdure.proto.step_errors import TRACEBACK
from perdure.sdk.detectors import guard
from perdure.sdk.errors import JournalMismatch, TerminalError, UndecodablePayload
from perdure.sdk.protocol import wire
from perdure.sdk.protocol.journal import Journal
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.serving.app import App
from perdure.sdk.serving.inspection.halting import Halted, replay_and_halt
from perdure.sdk.serving.inspection.recorder import ReplayedCommand
from perdure.sdk.serving.replay import Recording
from perdure.sdk.source_location import skip_to_users

T = TypeVar("T")
_MISMATCH_INDEX = re.compile(r"recorded #(\d+)")


class Replay:
    """A single replay of a journal against an application's code.

    Inspect the outcome from within the ``on_halt`` callback that is passed to ``run``.

    Attributes:
        nondeterminism: A message for each source line that read a clock or a random number.
    """

    halted: Halted
    _attempt: HandlerAttempt

    def __init__(
        self,
        app: App,
        recording: Recording,
        failing: Collection[int | str] = (),
        is_latest: Callable[[ReplayedCommand], bool] = lambda _: False,
        *,
        runs_middleware: bool = False,
    ) -> None:
        """Prepares to replay ``recording`` against the handlers in ``app``.

        Args:
            failing: The numbers or names of the steps that the server reports as failing.
            is_latest: Returns whether the server's most recent error belongs to a given step.
            runs_middleware: Whether middleware runs around the handler and ``run_step``.
        """
        self.nondeterminism: dict[str, None] = {}
        self.runs_middleware = runs_middleware
        self._app = app
        self._recording = recording
        self._failing = failing
        self._is_latest = is_latest
        # The context variables of each step that hasn't succeeded, by command number.
        self._contexts: dict[int, Context] = {}
        # The exception that was being handled when each command was issued, by command number. The
        # value is None if a saga was compensating.
        self._handling: dict[int, BaseException | None] = {}

    async def run(self, on_halt: Callable[[], T]) -> T:
        """Replays the journal, and returns the result of ``on_halt``.

        The callback runs when the replay can go no further.

        Raises:
            CannotReplay: The program lacks the handler, or the journal is unusable.
        """

        def halt(halted: Halted) -> T:
            self.halted = halted
            return on_halt()

        return await replay_and_halt(
            self._app, self._recording, halt, on_start=self._on_start, on_command=self._on_command
        )

    @property
    def runnable_steps(self) -> list[ReplayedCommand]:
        """The steps that can be run locally: those that have failed or have no result.

        After a journal mismatch, steps that aren't in the journal are excluded.
        """
        diverges = isinstance(self.halted.error, JournalMismatch)
        return [
            command
            for command in self.halted.commands
            if command.kind == "step" and command.status != "succeeded"
            if command.index is not None or not diverges
        ]

    @cached_property
    def failing_step(self) -> ReplayedCommand | None:
        """The step that is being retried or made the invocation fail, or None if there is none."""
        error, steps = self.halted.error, self.runnable_steps
        if error is None:
            numbers = {
                stack.command.number
                for stack in self.halted.stacks
                if stack.kind == "failed" and stack.command is not None
            }
            known = numbers or self._failing
            unfinished = [step for step in steps if step.status == "unfinished"]
            failing = (step for step in unfinished if step.number in known or step.name in known)
            return next(filter(self._is_latest, unfinished), None) or next(failing, None)
        if not self._recording.has_failed:
            return None
        messages = {each.message for each in _walk(error) if isinstance(each, TerminalError)}
        for step in steps:
            if (failure := self._read_failure(step)) is not None and failure.message in messages:
                return step
        return None

    @property
    def first_cleanup(self) -> int | None:
        """The journal index at which a failed handler started to clean up.

        Cleanup is any step or call made in response to the failure, such as a saga's compensation.
        The index is None if the handler didn't fail, or did no cleanup.
        """
        if self.halted.error is None or not self._recording.has_failed:
            return None
        causes = {id(each) for each in _walk(self.halted.error)}
        handled = self._handling.items()
        numbers = {number for number, error in handled if error is None or id(error) in causes}
        cleanup = (each for each in self.halted.commands if each.number in numbers)
        return next(map(self.index_of, cleanup), None)

    def index_of(self, command: ReplayedCommand) -> int:
        """Returns a command's index in the journal.

        If the command hasn't been recorded, the result is the index that it would receive.
        """
        if command.index is not None:
            return command.index
        first = next(each for each in self.halted.commands if each.index is None)
        return self._attempt.start.known_entries + command.number - first.number

    def read_traceback(self, step: ReplayedCommand) -> str:
        """Returns a failed step's recorded traceback, or an empty string."""
        failure = self._read_failure(step)
        return "" if failure is None else self.decode(failure.metadata.get(TRACEBACK, ""))

    def decode(self, text: str) -> str:
        """Decodes text with the program's codec. Undecodable text is returned unchanged."""
        try:
            return self._app.payloads.decode_text(text)
        except UndecodablePayload:
            return text

    def run_step(self, step: ReplayedCommand) -> Any:
        """Runs a step locally, and returns its result or raises its exception."""
        return run_locally(self._attempt, step, self._contexts[step.number])

    def _on_start(self, attempt: HandlerAttempt) -> None:
        self._attempt = attempt
        attempt.runs_middleware = self.runs_middleware
        if attempt.loop.watch is None:  # in a test, the fixture's guard is stricter
            guard.protect(attempt.loop, self.nondeterminism.setdefault)
            # Report I/O without blocking it. Debuggers need it, and the handler should behave as it
            # does in production.
            attempt.loop.is_guarded = False

    def _on_command(self, command: ReplayedCommand) -> None:
        if command.kind == "step" and command.status != "succeeded":
            self._contexts[command.number] = copy_context()
        if self._attempt.cancellation.shields:
            self._handling[command.number] = None
        elif (error := sys.exception()) is not None:
            self._handling[command.number] = error

    def _read_failure(self, step: ReplayedCommand) -> TerminalError | None:
        if (content := self._failures.get(step.completion)) is None:
            return None
        try:
            return self._app.payloads.decode_error(wire.read_failure(content))
        except UndecodablePayload:
            return None

    @cached_property
    def _failures(self) -> dict[int | None, bytes]:
        journal = Journal(self._recording.version)
        journal.feed(self._recording.frames)
        failures = (each for each in journal.notifications if each.kind == wire.FAILURE)
        return {each.completion: each.content for each in failures}


async def find_recurring_error(
    app: App, recording: Recording, run_step: int | None, failed_at: int | None, middleware: bool
) -> BaseException | None:
    """Replays a journal to find out whether the current code still fails.

    Returns the exception for the test to raise, or None if the failure is fixed. See
    ``Durable.reproduce`` for the meaning of the last three arguments.
    """
    replay = Replay(app, recording, runs_middleware=middleware)
    if run_step is not None:
        failed_at = run_step + 1
    elif failed_at is None and recording.has_failed:
        journal = Journal(recording.version)
        journal.feed(recording.frames)
        failed_at = journal.index_of(journal.commands_to_replay)  # the last command is the result
    # Tracebacks are cleared when the replay ends, so save them and restore them afterwards.
    tracebacks: list[tuple[BaseException, TracebackType | None]] = []

    def on_halt() -> BaseException | None:
        error = replay.halted.error
        if error is None or not _is_failure(replay, recording, run_step, failed_at):
            error = None if run_step is None else _run_step(replay, run_step)
        if error is not None:
            tracebacks.extend((each, each.__traceback__) for each in _walk(error))
        return error

    error = await replay.run(on_halt)
    for each, traceback in tracebacks:
        BaseException.with_traceback(each, skip_to_users(traceback))
    return error


def _is_failure(
    replay: Replay, recording: Recording, run_step: int | None, failed_at: int | None
) -> bool:
    """Returns whether a test should fail because of the error that ended the replay."""
    error = replay.halted.error
    if isinstance(error, JournalMismatch):
        index = _MISMATCH_INDEX.search(str(error))
        return failed_at is None or index is None or int(index[1]) < failed_at
    if isinstance(error, asyncio.CancelledError):
        return False
    # The handler raised a terminal error, which may be the intended fix.
    if replay.halted.attempt.has_ended:
        return recording.has_failed and run_step is None
    return True


def _run_step(replay: Replay, index: int) -> BaseException | None:
    step = next((each for each in replay.runnable_steps if replay.index_of(each) == index), None)
    if step is None:
        text = f"The replay doesn't reach a failed or unfinished step #{index}."
        return replay.halted.error or JournalMismatch(text)
    try:
        replay.run_step(step)
    except Exception as error:  # bulkhead: the test raises it
        return error
    return None


def _walk(error: BaseException) -> Iterator[BaseException]:
    """Yields ``error`` and, recursively, its causes, contexts and exception group members."""
    pending: list[BaseException | None] = [error]
    seen = set[int]()
    while pending:
        if (each := pending.pop()) is not None and id(each) not in seen:
            seen.add(id(each))
            yield each
            pending += [each.__cause__, each.__context__]
            pending += each.exceptions if isinstance(each, BaseExceptionGroup) else ()
