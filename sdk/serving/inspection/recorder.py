"""Records the steps and calls that a replay makes, and matches them with their journal entries."""

import asyncio
from collections.abc import Callable
from traceback import walk_tb
from types import CodeType
from typing import Any, Literal

import msgspec

from perdure.core.limits import FRAME_BYTES_MAX
from perdure.proto.frames import FrameReader, MessageType, is_command
from perdure.sdk.api.calls import CallOptions, Sent
from perdure.sdk.api.context import reject, resolve
from perdure.sdk.api.handlers import Handler
from perdure.sdk.api.promises import Promise
from perdure.sdk.api.steps import Step
from perdure.sdk.errors import Failure, JournalMismatch
from perdure.sdk.protocol import commands, wire
from perdure.sdk.protocol.commands import Command
from perdure.sdk.protocol.journal import Journal
from perdure.sdk.serving.inspection.frames import Frames, ProgramFrames
from perdure.sdk.serving.inspection.values import HIDDEN

_COMMAND_CODE = (
    *(Step._record.__code__, CallOptions.__call__.__code__, CallOptions.send.__code__),
    *(Sent._signal.__code__, Promise._complete.__code__, resolve.__code__, reject.__code__),
)
_NO_COMPLETION = -1


class ReplayedCommand(msgspec.Struct):
    """An operation that the handler performed during a replay, such as a step, call or signal.

    A successful command's arguments and stack frames may be dropped, so that a long replay doesn't
    retain every value.
    """

    kind: Literal["step", "call", "send", "signal", "resolve", "reject"]
    # The name of the step, or the target of the call, such as ``Stock/tea/reserve``.
    name: str
    target: Step[Any, Any] | Handler[..., Any] | None
    # The command's number in the journal, as shown in mismatch messages.
    number: int
    completion: int
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    # The index of its journal entry, or None if it isn't in the journal.
    index: int | None = None
    # The recorded outcome. Only steps and calls can be recorded but unfinished.
    status: Literal["succeeded", "failed", "unfinished"] = "unfinished"
    # The stack at the time of the call.
    frames: Frames = ()
    # The digest in a step's recorded command, which is part of its idempotency key.
    digest: bytes = b""

    @property
    def location(self) -> tuple[CodeType, int] | None:
        """The code object and line that issued the command, or None if no frames were kept."""
        return (self.frames[-1][0].f_code, self.frames[-1][1]) if self.frames else None

    @property
    def description(self) -> str:
        """A readable description, such as ``step "charge"``."""
        return f'step "{self.name}"' if self.kind == "step" else f"{self.kind} to {self.name}"


class Recorder:
    """Collects a handler's steps, calls and failure details during a replay.

    Create the recorder after the journal has received its entries, but before the handler starts.

    Attributes:
        mismatch: The first journal mismatch. Other tasks may cause more before the attempt ends.
        diverging: The step or call that caused the mismatch, if any.
        abort_frames: The stack at which the SDK aborted the attempt. Empty if there was no abort.
    """

    def __init__(
        self,
        journal: Journal,
        frames: bytes,
        program: ProgramFrames,
        on_command: Callable[[ReplayedCommand], bool | None] | None,
    ) -> None:
        self.commands: list[ReplayedCommand] = []
        self.mismatch: JournalMismatch | None = None
        self.diverging: ReplayedCommand | None = None
        self.abort_frames: Frames = ()
        self.main: asyncio.Task[bytes] | None = None
        self.program = program
        self._journal = journal
        self._on_command = on_command
        self._results = {each.completion: each.kind for each in journal.notifications}
        self._indexes: list[int] = []  # maps command numbers to journal entry indexes
        self._other_commands: list[Command] = []  # all but steps and calls; always has the input
        self._digests: dict[int, bytes] = {}  # of steps, by journal entry index
        entries = FrameReader(FRAME_BYTES_MAX).feed(frames)[1:]  # without the start message
        for index, entry in enumerate(entries):
            if is_command(entry.type):
                self._indexes.append(index)
                if entry.type == MessageType.RUN_COMMAND:
                    self._digests[index] = commands.read_digest(Command(entry.type, entry.payload))
                elif entry.type != MessageType.CALL_COMMAND:
                    self._other_commands.append(Command(entry.type, entry.payload))

    def find_unfinished(self) -> dict[int, ReplayedCommand]:
        """Returns the steps and calls without a result, by completion ID."""
        return {each.completion: each for each in self.commands if each.status == "unfinished"}

    def find_other_commands(self) -> dict[int, Command]:
        """Returns the journal's commands other than steps and calls, keyed by completion ID."""
        return {commands.read_completion(each): each for each in self._other_commands}

    def find_recorded_failure(self) -> Failure | None:
        """Returns the terminal error at the end of the journal, or None if there isn't one."""
        last = self._other_commands[-1]
        is_output = last.kind == MessageType.OUTPUT_COMMAND
        return commands.read_output_failure(last.payload) if is_output else None

    def on_step(self, step: Step[Any, Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        offset = 2 if step.is_once else 1  # a `once` step has an extra entry before its own
        journal = self._journal
        number, completion = journal.last_command + offset, journal.last_completion + offset
        self._add(ReplayedCommand("step", step.name, step, number, completion, args, kwargs))

    def on_call(
        self,
        kind: Literal["call", "send"],
        handler: Handler[..., Any],
        key: str,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> None:
        name = "/".join(filter(None, (handler.service_name, key, handler.name)))
        number = self._journal.last_command + 1
        # The first completion is for the ID of the new invocation.
        completion = self._journal.last_completion + (2 if kind == "call" else 1)
        self._add(ReplayedCommand(kind, name, handler, number, completion, args, kwargs))

    def on_message(
        self,
        kind: Literal["signal", "resolve", "reject"],
        name: str,
        arguments: dict[str, Any],
        has_secret: bool = False,
    ) -> None:
        if has_secret and isinstance(arguments["value"], dict):  # a dict wouldn't mask the secret
            arguments = {"value": HIDDEN}
        number = self._journal.last_command + 1
        self._add(ReplayedCommand(kind, name, None, number, _NO_COMPLETION, (), arguments))

    def on_abort(self) -> None:
        self.abort_frames = self.program.of_running_task()

    def on_mismatch(self, mismatch: JournalMismatch) -> None:
        if self.mismatch is not None:
            return
        self.mismatch = mismatch
        if any(frame.f_code in _COMMAND_CODE for frame, _ in walk_tb(mismatch.__traceback__)):
            last = self.diverging = self.commands[-1]
            last.index, last.status = None, "unfinished"
            last.frames = self.program.of_error(mismatch)

    def on_halt(self, main: "asyncio.Task[bytes] | None") -> None:
        self.main = main

    def _add(self, command: ReplayedCommand) -> None:
        if self._journal.is_ended:
            return
        if self._journal.mismatch is not None:
            self.on_mismatch(self._journal.mismatch)
            return  # after a mismatch, commands no longer line up with the journal
        if command.number < len(self._indexes):
            command.index = self._indexes[command.number]
            command.digest = self._digests.get(command.index, b"")
            if command.kind not in ("step", "call"):
                command.status = "succeeded"
            elif (result := self._results.get(command.completion)) is not None:
                command.status = "failed" if result == wire.FAILURE else "succeeded"
        if self.commands and (previous := self.commands[-1]).status == "succeeded":
            # The previous command has now matched its entry, so its arguments can be dropped.
            previous.args, previous.kwargs = (), {}
        self.commands.append(command)
        needs_frames = self._on_command is not None and self._on_command(command)
        if needs_frames or command.status != "succeeded":
            command.frames = self.program.of_running_task()
