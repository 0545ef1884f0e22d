"""Replays a recorded journal against this program's code, without running any steps.

The replay stops at the end of the journal, so any later code goes unchecked.
"""

import asyncio
from typing import NamedTuple

import msgspec

from perdure.core.clock import SystemClock
from perdure.core.limits import FRAME_BYTES_MAX
from perdure.proto.frames import FrameReader, MessageType
from perdure.sdk.api.handlers import Handler
from perdure.sdk.api.inputs import UnreadableInput
from perdure.sdk.errors import ProgramFault, TerminalError, UndecodablePayload
from perdure.sdk.protocol import wire
from perdure.sdk.protocol.arguments import ArgumentDifference
from perdure.sdk.protocol.commands import read_output_failure
from perdure.sdk.protocol.field_numbers import ERROR_CODE, ERROR_MESSAGE
from perdure.sdk.runtime.causes import name_error
from perdure.sdk.runtime.change_guards import GuardUse
from perdure.sdk.runtime.failures import MISMATCH
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.runtime.wait_comparison import WaitComparison, WaitWatcher
from perdure.sdk.serialization.payloads import decode_text
from perdure.sdk.serving.base_app import BaseApp
from perdure.sdk.serving.check import problems, remedies
from perdure.sdk.serving.check.edits import Divergence
from perdure.sdk.serving.check.isolation import Isolation
from perdure.sdk.serving.check.older_code import find_older_code
from perdure.sdk.serving.check.problems import ReplayProblem
from perdure.sdk.serving.manifest import PROTOCOL_MAX, PROTOCOL_MIN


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
    # Describes a definition or branch that the replay chose, although the invocation is newer.
    older_code: str = ""
    # A fault that the journal is already past, but which pauses new invocations.
    passed_fault: ProgramFault | None = None


async def replay(app: BaseApp, recording: Recording, *, is_isolated: bool = False) -> ReplayResult:
    """Checks whether an application's code can replay a journal.

    No steps run. If the invocation hasn't started, its input is checked without running the
    handler. A mismatch that only affects recorded values is reported as harmless. With
    ``is_isolated``, side effects are blocked and middleware is skipped.
    """
    handler = app.find(recording.service, recording.handler)
    if handler is None:
        missing = problems.explain_missing_handler(app, recording.service, recording.handler)
        return ReplayResult(missing)
    if not PROTOCOL_MIN <= recording.version <= PROTOCOL_MAX:
        text = f"  recorded     in version {recording.version} of the service protocol"
        return ReplayResult(ReplayProblem("journal", text, remedies.finish_elsewhere()))
    if not recording.has_begun:  # any code is compatible, provided that it can read the input
        attempt = app.invoke(handler, recording.version, _Output(), SystemClock())
        attempt.journal.feed(recording.frames)
        problem = _find_input_problem(attempt, handler, recording, UnreadableInput)
        return ReplayResult(problem, definition=name_definition(attempt))
    # Try a strict replay first, which also compares values and usually succeeds. Skip it if there
    # is a codec, because encryption produces different bytes each time.
    strict = None
    if not app.encodes_payloads:
        result = await _replay(app, handler, recording, is_strict=True, is_isolated=is_isolated)
        if (strict := result.problem) is None:
            return result
    result = await _replay(app, handler, recording, is_strict=False, is_isolated=is_isolated)
    if result.problem is not None or strict is None:
        return result
    problem = ReplayProblem(
        "values", strict.text, remedies.keep_old_values(handler), strict.redacted
    )
    return msgspec.structs.replace(result, problem=problem)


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
    app: BaseApp,
    handler: Handler[..., object],
    recording: Recording,
    *,
    is_strict: bool,
    is_isolated: bool,
) -> ReplayResult:
    """Replays a journal once. With ``is_strict``, recorded values must match too."""
    output = _Output()
    attempt = app.invoke(handler, recording.version, output, SystemClock())
    attempt.runs_steps = False
    attempt.journal.is_strict = is_strict
    isolation = Isolation(attempt) if is_isolated else None
    watcher = WaitWatcher(attempt)
    loop = asyncio.get_running_loop()
    loop.call_soon(attempt.feed, recording.frames)
    loop.call_soon(attempt.end_input)
    await asyncio.sleep(0)
    if not attempt.journal.is_complete:
        text = "  recorded     an incomplete journal"
        return ReplayResult(ReplayProblem("journal", text, remedies.fetch_again()))
    await output.closed
    problem = _find_problem(attempt, handler, recording, bytes(output.sent))
    if isolation is not None:
        problem = isolation.review(problem)
    if not recording.has_failed:  # otherwise, its input may have been invalid
        unreadable = _find_input_problem(
            attempt, handler, recording, TerminalError, UnreadableInput
        )
        problem = unreadable or problem
    arguments = attempt.journal.arguments
    return ReplayResult(
        problem=problem,
        differences=tuple(arguments.differences) if arguments is not None else (),
        guards=attempt.guards.uses() if attempt.guards is not None else (),
        wait=watcher.compare(),
        definition=name_definition(attempt),
        passed_fault=attempt.passed_fault,
        older_code="" if problem else find_older_code(attempt, handler, recording.frames),
    )


def _find_input_problem(
    attempt: HandlerAttempt,
    handler: Handler[..., object],
    recording: Recording,
    *kinds: type[Exception],
) -> ReplayProblem | None:
    """Returns a problem if reading the input raises one of ``kinds``, or the service objects."""
    try:
        if attempt.definition is None and handler._definitions is not None:
            attempt.definition = handler._definitions.choose_for_input(attempt)
        arguments = (attempt.definition or handler)._read_input(attempt)
    except kinds as error:
        reason = error.__cause__ if isinstance(error, UnreadableInput) else error
        return problems.explain_input(handler, reason)
    except TerminalError:
        return None  # the input is invalid, so the invocation would fail with any code
    except Exception as error:  # bulkhead: codecs and validators are the program's code
        if attempt.payloads.codec is None and not isinstance(error, UndecodablePayload):
            return problems.explain_input(handler, error)
        now = f"  now          it can't be decoded: {name_error(error)}"
        return problems.explain_codec("  recorded #0  the input", now)
    # A service that dispatches by key, as Django's tasks do, knows more than its signature says.
    find_problem = getattr(handler.service, "_find_call_problem", None)
    if find_problem is None or recording.has_result:
        return None
    problem: ReplayProblem | None = find_problem(attempt.start.key, **arguments)
    return problem


def _find_problem(
    attempt: HandlerAttempt, handler: Handler[..., object], recording: Recording, sent: bytes
) -> ReplayProblem | None:
    """Returns the incompatibility that a replay has revealed, if any.

    ``sent`` holds the frames written during the replay. The error that the invocation was already
    failing with doesn't count against the new code. Neither does a handler's request for a pause or
    a delayed retry.
    """
    frames = FrameReader(FRAME_BYTES_MAX).feed(sent)
    ended = next((each for each in frames if each.type == MessageType.ERROR), None)
    if ended is None:
        return None
    fields, journal = dict(wire.fields(ended.payload)), attempt.journal
    codec = attempt.payloads.codec
    message = decode_text(fields.get(ERROR_MESSAGE, b"").decode(), codec)
    if fields[ERROR_CODE] == MISMATCH:
        guards = tuple(each.name for each in attempt.guards.uses()) if attempt.guards else ()
        divergence = Divergence(*journal.divergence, guards) if journal.divergence else None
        return problems.explain_mismatch(handler, message, divergence, recording.frames)
    error = attempt.fault
    if isinstance(error, UndecodablePayload):
        return problems.explain_codec(f"  now          {message}")
    if problems.is_same_error(message, decode_text(recording.failure, codec)):
        return None
    if isinstance(error, ProgramFault):
        return problems.explain_fault(error, is_passed=False)
    # Fields 8 and 9 mean that the handler asked for a delayed retry or a pause.
    if error is None or 8 in fields or 9 in fields:
        return None
    return problems.explain_exception(handler, error, message, journal.peek())
