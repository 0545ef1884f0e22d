"""The protocol's message for an attempt that can't go on."""

import logging
import re
import traceback
from typing import NamedTuple

from perdure.core.limits import FAULTS_NOTED_MAX
from perdure.sdk.errors import (
    NeedsCorrection,
    PauseForPeople,
    RetryLater,
    UndecodablePayload,
    text_of,
)
from perdure.sdk.own_log import log as _log
from perdure.sdk.protocol import wire
from perdure.sdk.runtime.causes import find_fault, find_root, name_error
from perdure.sdk.runtime.payloads import Payloads
from perdure.sdk.source_location import find_last_line, find_raising_line, skip_to_users

MISMATCH, PROTOCOL_VIOLATION, FAILED = 570, 571, 500
NEEDS_CORRECTION = 572
"""The server then responds to clients that wait for the invocation."""
_PAUSE = 1
_UNAWAITED = re.compile(r"('|of type )(StepResult|Call|DurableFuture|coroutine)\b")
"""What Python says if something is used before it was awaited."""


class CommandPlace(NamedTuple):
    """A command that failed: its number among the commands, its name and type."""

    number: int
    name: str
    kind: int


def encode_fault(code: int, message: str, delay_ms: int | None = None) -> bytes:
    """Returns the message for a fault that has no exception of the user.

    ``delay_ms``: when the server should try again; by default it decides.
    """
    delay = b"" if delay_ms is None else wire.number(8, delay_ms)
    return wire.number(1, code) + wire.error_text(2, message) + delay


def encode_error(
    error: BaseException,
    payloads: Payloads,
    delay_s: float | None = None,
    command: CommandPlace | None = None,
) -> bytes:
    """Returns the message for an exception. It names the line of the user's code.

    ``delay_s``: when the server should try again; by default it decides.
    """
    fault = find_fault(error)
    if delay_s is None and isinstance(fault, RetryLater):
        delay_s = fault.seconds
    message = encode_description(error, payloads)
    stack = payloads.encode_text("".join(traceback.format_exception(error)), "stack trace")
    delay_ms = None if delay_s is None else max(round(delay_s * 1000), 0)
    code = NEEDS_CORRECTION if isinstance(fault, NeedsCorrection) else FAILED
    payload = encode_fault(code, message, delay_ms) + wire.error_text(3, stack)
    if command is not None:
        payload += wire.number(4, command.number) + wire.data(5, command.name.encode())
        payload += wire.number(6, command.kind)
    if isinstance(fault, PauseForPeople):
        payload += wire.number(9, _PAUSE)
    return payload


def encode_description(
    error: BaseException, payloads: Payloads, characters_max: int | None = None
) -> str:
    """Returns an error's message for the server. A codec leaves its class and line readable."""
    fault, message = find_fault(error), describe_error(error)[:characters_max]
    if not payloads.covers_text or isinstance(fault, UndecodablePayload):
        return message
    place = find_raising_line(fault) or find_raising_line(error)
    return payloads.encode_text(message, f"{type(fault).__name__}{place and f' at {place}'}")


def log_fault(
    subject: str, error: BaseException, *, is_passing: bool = False, is_last: bool = False
) -> None:
    """Logs that a handler or step failed, and whether it is tried again.

    The first record of a cause is an error with its exception, for people and for what reports
    errors to them. The second, fourth, eighth and so on are warnings: a step may fail for days.
    ``is_passing``: the next try may well work.
    """
    fault = find_fault(error)
    is_pause = isinstance(fault, PauseForPeople)
    outcome = "failed and won't be retried" if is_last else "failed and will be retried"
    if is_pause:
        outcome = "is paused until you resume it"
    is_planned = (is_passing and not is_pause) or isinstance(fault, RetryLater)
    place = find_last_line(fault), find_raising_line(error)
    times = _count(subject, type(fault), place, is_planned, outcome)
    if times & (times - 1) and not (is_pause or is_last):
        return
    is_new = times == 1 and not is_planned
    trace = (type(error), error, skip_to_users(error.__traceback__)) if is_new else None
    level = logging.ERROR if is_new else logging.WARNING
    _log.log(level, "%s %s: %s", subject, outcome, describe_error(error), exc_info=trace)


_noted = dict[tuple[object, ...], int]()


def _count(*cause: object) -> int:
    """Returns how often this has happened, or lately if there are many causes."""
    times = _noted[cause] = _noted.pop(cause, 0) + 1
    if len(_noted) > FAULTS_NOTED_MAX:
        del _noted[next(iter(_noted))]
    return times


def describe_error(error: BaseException) -> str:
    """Returns the message of an exception, with the line of the user's code that raised it.

    Of a group it is that of the first fault. A library's error comes with what it was raised from.
    """
    fault = find_fault(error)
    has_own_text = isinstance(fault, RetryLater | PauseForPeople)
    message = text_of(fault) if has_own_text else name_error(fault)
    if isinstance(fault, AttributeError | TypeError) and _UNAWAITED.search(message):
        message += ". Is an `await` missing?"
    origin = find_raising_line(fault) or find_raising_line(error)
    if origin not in message:
        message += f" ({origin})"
    root = find_root(fault)
    place = find_raising_line(root)
    is_new = place and place != origin
    if root is fault or (text_of(root) in message and (text_of(root) or not is_new)):
        return message
    where = f" ({place})" if is_new else ""
    return f"{message}, caused by {name_error(root)}{where}"
