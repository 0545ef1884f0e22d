"""Records the exception behind a step's final failure, and restores the details for the handler."""

import traceback

from perdure.proto.step_errors import CLASSES, LOCATION, MESSAGE, STATE, TRACEBACK
from perdure.sdk.errors import (
    Failure,
    OriginalError,
    OutcomeUnknown,
    StepFailed,
    TerminalError,
    identify_class,
    text_of,
)
from perdure.sdk.runtime.failures import shorten
from perdure.sdk.runtime.payloads import Payloads
from perdure.sdk.runtime.rebuilt_errors import encode_state, rebuild_error
from perdure.sdk.source_location import find_raising_line, skip_to_users


def encode_step_error(
    error: TerminalError, payloads: Payloads, *, is_rebuilt: bool = False
) -> Failure:
    """Converts a step's final error to the failure to record.

    The failure includes the original exception's class, message, source location and traceback. The
    original is ``error`` itself, or its cause if the SDK created ``error`` as a wrapper. The class
    and location bypass the payload codec.

    With ``is_rebuilt``, the handler will receive a ``RebuiltError``.
    """
    failure = payloads.encode_error(error)
    exception = error if error.__traceback__ is not None else error.__cause__
    if exception is None:  # the step crashed its worker
        return failure
    frames = skip_to_users(exception.__traceback__)
    trace = "".join(traceback.format_exception(type(exception), exception, frames))
    bases = (kind for kind in type(exception).__mro__ if issubclass(kind, BaseException))
    details = {
        CLASSES: " ".join(map(identify_class, bases)),
        LOCATION: shorten(find_raising_line(exception)),
        MESSAGE: payloads.encode_text(shorten(text_of(exception)), "message", None),
        TRACEBACK: payloads.encode_text(shorten(trace), "stack trace", None),
    }
    if is_rebuilt:
        details[STATE] = payloads.encode_text(encode_state(exception), "attributes", None)
    return failure._replace(metadata=failure.metadata | details)


def restore_step_error(error: TerminalError, payloads: Payloads) -> TerminalError:
    """Converts a step's recorded failure into the exception to raise in the handler.

    A plain ``TerminalError`` becomes a ``StepFailed`` that describes the original exception. For a
    subclass, ``error`` itself is returned. Either way, the details added by ``encode_step_error``
    are removed from ``error.metadata``.
    """
    classes, location, message, trace, state = (
        error.metadata.pop(key, "") for key in (CLASSES, LOCATION, MESSAGE, TRACEBACK, STATE)
    )
    if type(error) not in (TerminalError, OutcomeUnknown):  # the step raised its own subclass
        return error
    failed = error if isinstance(error, StepFailed) else StepFailed(error.message, code=error.code)
    message, trace = payloads.decode_text(message), payloads.decode_text(trace)
    failed._original = OriginalError(tuple(classes.split()), message, location, trace)
    return rebuild_error(failed, payloads.decode_text(state)) if state else failed
