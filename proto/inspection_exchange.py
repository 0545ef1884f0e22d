"""How a server asks a worker to inspect an invocation, and why there may be no report."""

from typing import Literal

import msgspec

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


class NoReport(msgspec.Struct, frozen=True):
    """Why an invocation can't be inspected, and what to do about it.

    Both texts are complete sentences, with commands and code in backticks.
    """

    code: NoReportCode
    message: str
    next_step: str
