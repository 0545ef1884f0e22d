"""Replays a recorded journal against this program's code, without running any steps.

The replay stops at the end of the journal, so any later code goes unchecked.
"""

import asyncio
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from perdure.core.clock import SystemClock
from perdure.core.limits import FRAME_BYTES_MAX
from perdure.proto.frames import FrameReader, MessageType
from perdure.sdk.api.handlers import Handler
from perdure.sdk.api.inputs import UnreadableInput
from perdure.sdk.errors import TerminalError, UndecodablePayload
from perdure.sdk.protocol import wire
from perdure.sdk.protocol.arguments import ArgumentDifference
from perdure.sdk.protocol.commands import describe, read_output_failure
from perdure.sdk.runtime.causes import name_error
from perdure.sdk.runtime.change_guards import GuardUse
from perdure.sdk.runtime.failures import MISMATCH
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.runtime.wait_comparison import WaitComparison, WaitWatcher
from perdure.sdk.serialization.payloads import decode_text
from perdure.sdk.serving.manifest import PROTOCOL_MAX, PROTOCOL_MIN

if TYPE_CHECKING:  # avoids an import cycle
    from perdure.sdk.serving.app import App


class Recording(NamedTuple):
    """A recorded journal, encoded as the protocol frames that a server sends for a replay.

    Attributes:
        version: The protocol version in which the journal was recorded.
        failure: The invocation's current error, if any. A replay doesn't blame this error on the
            new code.
        has_begun: False if the invocation was accepted, but hasn't started.
    """

    service: str
    handler: str
    version: int
    frames: bytes
    failure: str = ""
    has_begun: bool = True

    @property
    def has_result(self) -> bool:
        """Whether the journal records the handler's outcome: a return value or a terminal error."""
        return self._output is not None

    @property
    def has_failed(self) -> bool:
        """Whether the recorded result is a failure."""
        return self._output is not None and read_output_failure(self._output) is not None

    @property
    def _output(self) -> bytes | None:
        frames = FrameReader(FRAME_BYTES_MAX).feed(self.frames)
        found = (frame.payload for frame in frames if frame.type == MessageType.OUTPUT_COMMAND)
        return next(found, None)


class ReplayProblem(msgspec.Struct, frozen=True):
    """The reason why new code is incompatible with a journal."""

    text: str
    # True if only values differ, so the invocation can continue with the recorded ones.
    is_harmless: bool = False


class ReplayResult(msgspec.Struct, frozen=True):
    """The outcome of checking a program's code against a recorded journal."""

    # Why the code is incompatible with the journal, or None if it is compatible.
    problem: ReplayProblem | None = None
    # The steps and calls whose arguments differ from the recorded ones, up to any problem.
    differences: tuple[ArgumentDifference, ...] = ()
    # The ``changed()`` guards that the replay reached.
    guards: tuple[GuardUse, ...] = ()
    # Whether the code still awaits the same signals, or None if the invocation's wait is unknown.
    wait: WaitComparison | None = None
    # The name of the previous definition that the invocation runs on, or "" for the current one.
    definition: str = ""


async def check_replay(app: "App", recording: Recording) -> ReplayProblem | None:
    """Replays a journal, and returns the problem found, or None if ``app`` is compatible."""
    return (await replay(app, recording)).problem


async def replay(app: "App", recording: Recording) -> ReplayResult:
    """Checks whether an application's code can replay a journal.

    No steps run. If the invocation hasn't started, its input is checked without running the
    handler. A mismatch that only affects recorded values is reported as harmless.
    """
    name = f"{recording.service}/{recording.handler}"
    handler = app.find(recording.service, recording.handler)
    if handler is None:
        return ReplayResult(ReplayProblem(f"  now          {name} doesn't exist"))
    if not PROTOCOL_MIN <= recording.version <= PROTOCOL_MAX:
        text = f"  recorded     in version {recording.version} of the service protocol"
        return ReplayResult(ReplayProblem(text))
    if not recording.has_begun:  # any code is compatible, provided that it can read the input
        invocation = app.invoke(handler, recording.version, _Output(), SystemClock())
        invocation.journal.feed(recording.frames)
        unreadable = _find_input_problem(invocation, handler, UnreadableInput)
        problem = ReplayProblem(unreadable) if unreadable else None
        return ReplayResult(problem, definition=name_definition(invocation))
    # Try a strict replay first, which also compares values and usually succeeds. Skip it if there
    # is a codec, because encryption produces different bytes each time.
    strict = None
    if not app.encodes_payloads:
        result = await _replay(app, handler, recording, is_strict=True)
        if (strict := result.problem) is None:
            return result
    result = await _replay(app, handler, recording, is_strict=False)
    if result.problem is not None or strict is None:
        return result
    return msgspec.structs.replace(result, problem=ReplayProblem(strict.text, is_harmless=True))


def name_definition(attempt: HandlerAttempt) -> str:
    """Returns the name of the previous definition that an attempt has chosen, or ""."""
    return "" if attempt.definition is None else str(attempt.definition.definition_name)


class _Output:
    """Collects the bytes written during a replay, in place of a server connection."""

    def __init__(self) -> None:
        self.sent = bytearray()
        self.closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def write(self, data: bytes) -> None:
        self.sent += data

    def close(self) -> None:
        self.closed.set_result(None)


async def _replay(
    app: "App", handler: Handler[..., object], recording: Recording, *, is_strict: bool
) -> ReplayResult:
    """Replays a journal once. With ``is_strict``, recorded values must match too."""
    output = _Output()
    invocation = app.invoke(handler, recording.version, output, SystemClock())
    invocation.runs_steps = False
    invocation.journal.is_strict = is_strict
    watcher = WaitWatcher(invocation)
    loop = asyncio.get_running_loop()
    loop.call_soon(invocation.feed, recording.frames)
    loop.call_soon(invocation.end_input)
    await asyncio.sleep(0)
    if not invocation.journal.is_complete:
        return ReplayResult(ReplayProblem("  recorded     an incomplete journal: fetch it again"))
    await output.closed
    problem = _find_problem(invocation, bytes(output.sent), recording.failure)
    if not recording.has_failed:  # otherwise, its input may have been invalid
        unreadable = _find_input_problem(invocation, handler, TerminalError, UnreadableInput)
        problem = unreadable or problem
    arguments = invocation.journal.arguments
    return ReplayResult(
        problem=ReplayProblem(problem) if problem else None,
        differences=tuple(arguments.differences) if arguments is not None else (),
        guards=invocation.guards.uses() if invocation.guards is not None else (),
        wait=watcher.compare(),
        definition=name_definition(invocation),
    )


def _find_input_problem(
    invocation: HandlerAttempt, handler: Handler[..., object], *kinds: type[Exception]
) -> str:
    try:
        if invocation.definition is None and handler._definitions is not None:
            invocation.definition = handler._definitions.choose_for_input(invocation)
        (invocation.definition or handler)._read_input(invocation)
    except kinds as error:
        reason = error.__cause__ if isinstance(error, UnreadableInput) else error
        return f"  recorded #0  the input\n  now          {handler.name} rejects it: {reason}"
    except TerminalError:
        pass  # the input is invalid, so the invocation would fail with any code
    except Exception as error:  # bulkhead: the codec is the program's code
        return f"  recorded #0  the input\n  now          it can't be decoded: {name_error(error)}"
    return ""


def _find_problem(invocation: HandlerAttempt, sent: bytes, known: str) -> str:
    """Describes the incompatibility revealed by a replay, or returns "" if there is none.

    ``sent`` holds the frames written during the replay. ``known`` is the error that the invocation
    was already failing with, which doesn't count against the new code. Neither does a handler's
    request for a pause or a delayed retry.
    """
    frames = FrameReader(FRAME_BYTES_MAX).feed(sent)
    ended = next((each for each in frames if each.type == MessageType.ERROR), None)
    if ended is None:
        return ""
    found = dict(wire.fields(ended.payload))
    codec = invocation.payloads.codec
    message, known = decode_text(found.get(2, b"").decode(), codec), decode_text(known, codec)
    if found[1] == MISMATCH:
        return "\n".join(line for line in message.splitlines() if line.startswith(" "))
    error = invocation.fault
    if isinstance(error, UndecodablePayload):
        return f"  now          {message}"
    if known and message == known:
        return ""
    # Fields 8 and 9 mean that the handler asked for a delayed retry or a pause.
    if error is None or 8 in found or 9 in found:
        return ""
    recorded = invocation.journal.peek()
    next_one = f"next is {describe(recorded)}" if recorded is not None else "nothing further"
    return f"  recorded     {next_one}\n  now          {message}"
