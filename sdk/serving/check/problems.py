"""Explains why a replay has failed.

Each problem has two descriptions. The full one may quote payloads and error messages. The redacted
one is assembled only from names and source locations, so it may leave the worker.
"""

import re
from typing import Any, Literal

import msgspec

from perdure.core.escaping import escape
from perdure.proto.corrections import PAGES
from perdure.proto.frames import MessageType
from perdure.sdk.api.handlers import Handler
from perdure.sdk.api.states import TYPE_MISMATCH
from perdure.sdk.errors import ProgramFault
from perdure.sdk.protocol.commands import Command, describe
from perdure.sdk.runtime.causes import find_fault
from perdure.sdk.serving.base_app import BaseApp
from perdure.sdk.serving.check import remedies
from perdure.sdk.serving.check.edits import Divergence, suggest_remedy
from perdure.sdk.source_location import describe_function

ProblemKind = Literal[
    "arguments",  # a step's arguments differ
    "blocked",  # an isolated replay needed a side effect or middleware
    "codec",
    "deployment",  # it has been removed
    "error class",  # a step's recorded exception has been renamed
    "exception",
    "fault",  # the journal is past code that now pauses new invocations
    "handler",  # it doesn't exist
    "input",
    "journal",  # it is unusable
    "mismatch",
    "mix-up",
    "pause",  # the invocation would pause, because its code would produce a wrong result
    "result",
    "signal",
    "state",
    "superseded",  # the chosen definition or guard's branch is older than the invocation
    "task",
    "unused state",  # a field of a stored value seems to have been renamed
    "values",  # a call's input, a state write or the output differs
]
_HARMLESS = ("arguments", "error class", "fault", "signal", "superseded", "unused state", "values")
_CALLS = (MessageType.CALL_COMMAND, MessageType.ONE_WAY_CALL_COMMAND)
_NAMED_IN_CODE = (MessageType.RUN_COMMAND, MessageType.GET_PROMISE_COMMAND)
_LOCATION = re.compile(r"[\w.-]{1,255}\.py:\d+ in [\w<>]+")
_LINE = re.compile(r"[\w.-]{1,255}\.py:\d+")
_RESULT = re.compile(r"  recorded     the result of (.*?)   .*")


class ReplayProblem(msgspec.Struct, frozen=True):
    """The reason why new code is incompatible with something that is stored."""

    kind: ProblemKind
    text: str
    remedy: str
    # Replaces `text` where values must not be shown. Empty if `text` contains none.
    redacted: str = ""

    @property
    def is_harmless(self) -> bool:
        """Whether the invocation can continue in spite of the problem."""
        return self.kind in _HARMLESS


def explain_mismatch(
    handler: Handler[..., Any], message: str, divergence: Divergence | None, frames: bytes
) -> ReplayProblem:
    """Explains the ``JournalMismatch`` with this message."""
    # After the first divergence, the commands of other tasks no longer line up with the journal.
    lines = (message if divergence is None else divergence.message).split("\n")
    text = "\n".join(line for line in lines if line.startswith(" "))
    if divergence is not None:
        now = "nothing further" if divergence.now is None else _redact(divergence.now)
        if now == _redact(divergence.recorded):
            now += " with another key or value"
        redacted = (
            f"  recorded #{divergence.entry}  {_redact(divergence.recorded)}\n"
            f"  now          {now}   {divergence.location.strip('?')}".rstrip()
        )
        remedy = suggest_remedy(handler, divergence, frames)
        return ReplayProblem("mismatch", text, remedy, redacted)
    location = _find_location(text.partition("\n")[2])
    if result := _RESULT.match(text):
        redacted = f"{result[0]}\n  now          it doesn't match the return type{location}"
        return ReplayProblem("result", text, remedies.accept_old_result(result[1]), redacted)
    redacted = f"  now          arguments have moved to another step or call{location}"
    return ReplayProblem("mix-up", text, remedies.keep_order(handler), redacted)


def explain_exception(
    handler: Handler[..., Any], error: BaseException, message: str, following: Command | None
) -> ReplayProblem:
    """Explains an exception that the handler raised before the recorded command ``following``."""
    recorded = redacted = "nothing further"
    if following is not None:
        recorded, redacted = f"next is {describe(following)}", f"next is {_redact(following)}"
    is_state = TYPE_MISMATCH in message
    return ReplayProblem(
        "state" if is_state else "exception",
        f"  recorded     {escape(recorded)}\n  now          {escape(message)}",
        remedies.accept_old_state()
        if is_state
        else remedies.keep_definition(handler, "Fix the error, or keep"),
        f"  recorded     {redacted}\n"
        f"  now          {type(find_fault(error)).__name__}{_find_location(message)}",
    )


def explain_fault(fault: ProgramFault, *, is_passed: bool) -> ReplayProblem:
    """Explains a fault that pauses this invocation, or only later ones if it ``is_passed``."""
    page, message = PAGES[fault._code], escape(fault.args[0])
    line = match[0] if (match := _LINE.search(message)) else ""
    return ReplayProblem(
        "fault" if is_passed else "pause",
        f"  now          {message}",
        remedies.fix_fault(page),
        f"  now          {page}   {line}".rstrip(),
    )


def explain_input(handler: Handler[..., Any], reason: BaseException | None) -> ReplayProblem:
    """Explains why a handler rejects a stored input."""
    text = f"  recorded #0  the input\n  now          {handler.name} rejects it"
    redacted = f"{text}   {describe_function(handler.function)}"
    text += f": {escape(str(reason))}"
    return ReplayProblem("input", text, remedies.accept_old_input(handler), redacted)


def explain_missing_handler(app: BaseApp, service: str, handler: str) -> ReplayProblem:
    """Explains that the application lacks a handler, or its whole service."""
    target = escape(f"{service}/{handler}")
    text = f"  now          {target} doesn't exist, so no worker would run it"
    if service not in app.services:
        return ReplayProblem("handler", text, remedies.keep_service(service))
    remedy = remedies.keep_handler_name(app.services[service], handler)
    return ReplayProblem("handler", text, remedy)


def explain_codec(*lines: str) -> ReplayProblem:
    """Explains a failure of the payload codec."""
    redacted = "  now          a payload can't be decoded"
    return ReplayProblem("codec", "\n".join(map(escape, lines)), remedies.keep_codec(), redacted)


def explain_refusal(message: str) -> ReplayProblem:
    """Explains that the side-effect guard has stopped a replay."""
    text = f"  now          a side effect outside a step was blocked{_find_location(message)}"
    return ReplayProblem("blocked", text, remedies.check_manually())


def blame_middleware(problem: ReplayProblem) -> ReplayProblem:
    """Explains an error that may have occurred only because a replay skipped the middleware."""
    text = f"{problem.redacted}\n  Middleware doesn't run in this replay."
    return ReplayProblem("blocked", text, remedies.check_manually())


def is_same_error(first: str, second: str) -> bool:
    """Returns whether two messages are equal, apart from source locations that an edit moves."""
    return _LOCATION.sub("", first) == _LOCATION.sub("", second)


def redact_description(description: str) -> str:
    """Removes the object key from the description of a step or call."""
    head, *rest = description.split("/")
    return f"{head}/{rest[-1]}" if rest and not head.startswith("step") else description


def _redact(command: Command) -> str:
    """Describes a command without the keys, IDs and error messages in it."""
    if command.kind in _CALLS:
        return escape(redact_description(describe(command)))
    if command.kind in _NAMED_IN_CODE:
        return escape(describe(command))
    description = describe(Command(command.kind, b"")).removesuffix(' ""')
    return f"{description}…" if description.endswith(" ") else description


def _find_location(message: str) -> str:
    return f"   {match[0]}" if (match := _LOCATION.search(message)) else ""
