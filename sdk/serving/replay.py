"""Replays a recorded journal with the code of this program, without running a step.

A replay ends where the journal ends: what the code would do beyond it isn't known.
"""

import asyncio
from typing import NamedTuple

import msgspec

from perdure.core.clock import SystemClock
from perdure.core.limits import FRAME_BYTES_MAX
from perdure.proto.frames import FrameReader, MessageType
from perdure.sdk.api.handlers import Handler
from perdure.sdk.api.inputs import UnreadableInput, read_input
from perdure.sdk.errors import TerminalError, UndecodablePayload
from perdure.sdk.protocol import wire
from perdure.sdk.protocol.commands import describe, read_output_failure
from perdure.sdk.runtime.causes import name_error
from perdure.sdk.runtime.failures import MISMATCH
from perdure.sdk.runtime.invocation import Invocation
from perdure.sdk.serialization.payloads import decode_text
from perdure.sdk.serving.app import App
from perdure.sdk.serving.manifest import PROTOCOL_MAX, PROTOCOL_MIN


class Recording(NamedTuple):
    """A journal: the bytes that a server sends to a service for a replay.

    ``version``: of the protocol in which it was recorded. ``failure``: with which the invocation
    fails already, so that it is no difference. ``has_begun``: False if it was only accepted.
    """

    service: str
    handler: str
    version: int
    frames: bytes
    failure: str = ""
    has_begun: bool = True

    @property
    def has_result(self) -> bool:
        """Returns whether the handler has ended by itself."""
        return self._output is not None

    @property
    def has_failed(self) -> bool:
        """Returns whether the result is a failure."""
        return self._output is not None and read_output_failure(self._output) is not None

    @property
    def _output(self) -> bytes | None:
        frames = FrameReader(FRAME_BYTES_MAX).feed(self.frames)
        found = (frame.payload for frame in frames if frame.type == MessageType.OUTPUT_COMMAND)
        return next(found, None)


class ReplayProblem(msgspec.Struct, frozen=True):
    """The reason why new code doesn't fit a journal.

    ``is_harmless``: only values differ, and the invocation goes on with the recorded ones.
    """

    text: str
    is_harmless: bool = False


async def check_replay(app: App, recording: Recording) -> ReplayProblem | None:
    """Returns why the code of an application doesn't fit a journal, or None if it does."""
    name = f"{recording.service}/{recording.handler}"
    handler = app.find(recording.service, recording.handler)
    if handler is None:
        return ReplayProblem(f"  now          {name} doesn't exist")
    if not PROTOCOL_MIN <= recording.version <= PROTOCOL_MAX:
        return ReplayProblem(
            f"  recorded     in version {recording.version} of the service protocol"
        )
    if not recording.has_begun:  # the handler may do as it likes, if it can read its input
        invocation = app.invoke(handler, recording.version, _Output(), SystemClock())
        invocation.journal.feed(recording.frames)
        unreadable = _input_fault(invocation, handler, UnreadableInput)
        return ReplayProblem(unreadable) if unreadable else None
    # A replay that compares values, too, mostly fits. An encryption gives other bytes each time.
    strict = "" if app.encodes_payloads else await _replay(app, handler, recording, is_strict=True)
    if not strict and not app.encodes_payloads:
        return None
    if text := await _replay(app, handler, recording, is_strict=False):
        return ReplayProblem(text)
    return ReplayProblem(strict, is_harmless=True) if strict else None


class _Output:
    """Keeps what the invocation sends."""

    def __init__(self) -> None:
        self.sent = bytearray()
        self.closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def write(self, data: bytes) -> None:
        self.sent += data

    def close(self) -> None:
        self.closed.set_result(None)


async def _replay(
    app: App, handler: Handler[..., object], recording: Recording, *, is_strict: bool
) -> str:
    """Returns what doesn't fit, or an empty text."""
    output = _Output()
    invocation = app.invoke(handler, recording.version, output, SystemClock())
    invocation.runs_steps = False
    invocation.journal.is_strict = is_strict
    loop = asyncio.get_running_loop()
    loop.call_soon(invocation.feed, recording.frames)
    loop.call_soon(invocation.end_input)
    await asyncio.sleep(0)
    if not invocation.journal.is_complete:
        return "  recorded     an incomplete journal: fetch it again"
    await output.closed
    fault = _fault(invocation, bytes(output.sent), recording.failure)
    if recording.has_failed:  # maybe because of its input
        return fault
    return _input_fault(invocation, handler, TerminalError, UnreadableInput) or fault


def _input_fault(
    invocation: Invocation, handler: Handler[..., object], *kinds: type[Exception]
) -> str:
    try:
        read_input(handler, invocation)
    except kinds as error:
        reason = error.__cause__ if isinstance(error, UnreadableInput) else error
        return f"  recorded #0  the input\n  now          {handler.name} rejects it: {reason}"
    except TerminalError:
        pass  # the caller's mistake, which fails the invocation with any code
    except Exception as error:  # bulkhead: the codec is the program's code
        return f"  recorded #0  the input\n  now          it can't be decoded: {name_error(error)}"
    return ""


def _fault(invocation: Invocation, sent: bytes, known: str) -> str:
    """Returns the failure with which the attempt has ended, unless the handler asked for it."""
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
    if error is None or 8 in found or 9 in found:  # a later retry, or a pause, is no mistake
        return ""
    recorded = invocation.journal.peek()
    next_one = f"next is {describe(recorded)}" if recorded is not None else "nothing further"
    return f"  recorded     {next_one}\n  now          {message}"
