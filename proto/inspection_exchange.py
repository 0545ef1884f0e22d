"""The messages that a server and a worker exchange to inspect an invocation."""

from typing import Literal

import msgspec

from perdure.core.errors import HandlerFailed, JournalMismatch

INSPECT_PATH = "/inspect"
"""The worker endpoint that replays an invocation for inspection.

It takes an ``InspectionRequest`` and returns a ``WorkerReply``, both as MessagePack.
"""
MEDIA_TYPE = b"application/vnd.perdure.inspection+msgpack"

NoReportCode = Literal[
    "not-started",
    "journal-gone",
    "journal-too-large",
    "unsupported",
    "no-worker",
    "worker-unresponsive",
    "needs-key",
    "needs-identity",
    "turned-off",
    "busy",
    "timed-out",
    "replay-failed",
]


class InspectionRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Asks a worker to replay an invocation's journal and report what the handler did.

    Attributes:
        frames: The journal, as service protocol frames.
        failure: The error with which the invocation's last attempt failed, if any.
        first: The journal index at which the page of reported commands starts.
        limit: The maximum number of commands to report.
        is_authenticated: Whether the server has identified the caller.
        started_at_ms: When the invocation started, so that the worker can warn about files that
            were edited later. It is 0 if the server can compare versions itself.
        is_whole: Whether to report only the first command, with its untruncated arguments.
    """

    invocation: str
    service: str
    handler: str
    protocol_version: int
    frames: bytes
    failure: str = ""
    first: int
    limit: int
    is_authenticated: bool
    started_at_ms: int = 0
    is_whole: bool = False


class NoReport(msgspec.Struct, frozen=True):
    """Explains why an invocation can't be inspected, and what to do about it.

    ``message`` and ``next_step`` are complete sentences, with commands and code in backticks.
    """

    code: NoReportCode
    message: str
    next_step: str


STILL_LOADING = NoReport(
    "busy", "The program is still being imported for this inspection.", "Try again in a moment."
)
"""The server recognizes this refusal by its text, and sends the retry to the same worker."""


class WorkerReply(msgspec.Struct, frozen=True, kw_only=True):
    """A worker's response to an ``InspectionRequest``: either a report or a refusal."""

    # An ``InspectionReport`` as JSON. If ``is_encoded`` is true, a codec has encoded it.
    report: bytes = b""
    is_encoded: bool = False
    refusal: NoReport | None = None


def can_recur(error_code: str) -> bool:
    """Returns whether an error came from the user's code, and so might occur again in a replay."""
    return error_code in ("", HandlerFailed.code, JournalMismatch.code)


def suggest_debugger(invocation: str) -> str:
    """Returns the advice to show if no worker can replay an invocation."""
    return f"Replay it on your own machine with `perdure debug {invocation} PROGRAM`."
