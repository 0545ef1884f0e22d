"""Builds reports on step and handler attempts for the server's attempt history."""

import os
import socket
import traceback
from typing import TYPE_CHECKING

from msgspec.structs import replace

from perdure.proto.frames import MessageType
from perdure.proto.step_reports import HANDLER, AttemptReport, encode_report
from perdure.sdk.runtime.failures import encode_description, shorten
from perdure.sdk.source_location import skip_to_users

if TYPE_CHECKING:
    from perdure.sdk.runtime.handler_attempt import HandlerAttempt

_MESSAGE_CHARACTERS_MAX = 1_000
_STACKTRACE_BYTES_MAX = 10_000  # so that the server needn't truncate it, even if it is encrypted


def send_handler_report(attempt: "HandlerAttempt", error: BaseException | None = None) -> None:
    """Sends the log lines from a failed handler attempt to the server.

    Call this before reporting the failure. Pass ``error`` only for a terminal error. The lines are
    sent separately because the server forwards the failure itself to callers and hooks.

    Does nothing if no logs were captured, or if the server keeps no attempt history.
    """
    if attempt.logs is not None and attempt.start.capabilities.has_attempt_history:
        with attempt.loop.hidden():
            logs = attempt.logs.text()
            report = complete_report(AttemptReport(HANDLER), attempt, error, logs)
        attempt.journal.send(MessageType.ATTEMPT_REPORT, encode_report(report))


def complete_report(
    report: AttemptReport, attempt: "HandlerAttempt", error: BaseException | None, logs: str
) -> AttemptReport:
    """Returns a copy of ``report`` with the error and log lines filled in.

    Both are passed through the payload codec. If the codec fails, the report's message says so
    instead. The current host name and PID are added too, unless the server already knows them.
    """
    if (
        not attempt.start.capabilities.is_worker_connection
    ):  # the server only knows the host and PID of workers
        host = os.environ.get("PERDURE_HOSTNAME") or socket.gethostname()
        report = replace(report, host=host, pid=os.getpid())
    payloads = attempt.payloads
    try:
        report = replace(report, logs=logs and payloads.encode_text(logs, "log lines", None))
        if error is None:
            return report
        frames = skip_to_users(error.__traceback__)
        trace = shorten("".join(traceback.format_exception(type(error), error, frames)))
        message = encode_description(error, payloads, _MESSAGE_CHARACTERS_MAX)
        return replace(
            report,
            message=shorten(message),
            stacktrace=payloads.encode_text(trace, "stack trace", _STACKTRACE_BYTES_MAX),
        )
    except Exception as problem:  # bulkhead: a failing codec mustn't prevent the retry
        return replace(report, message=f"the error can't be encoded: {type(problem).__name__}")
