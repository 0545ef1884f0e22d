"""Worker endpoints that the server calls when a worker process hangs or crashes.

An *isolated worker* is an extra process that runs a single invocation suspected of causing crashes.
Only supervised workers provide these endpoints. Other workers respond with 404.
"""

import msgspec

FREEZE_LIMIT_PATH = "/freeze-limit"
"""The endpoint (``POST``) that sets how long a worker may be frozen before it is replaced.

The body is a decimal number of milliseconds.
"""

ISOLATE_PATH = "/isolate"
"""The endpoint (``POST``) that makes a worker start an isolated worker as its child.

The body is an ``IsolationRequest``. The response is an ``IsolatedExit``, and is sent when the child
has exited. Both are JSON.
"""


class IsolationRequest(msgspec.Struct, frozen=True):
    """Asks a worker to start a separate process for an invocation suspected of causing crashes.

    The new process connects to the server with this worker ``id`` and ``deployment``.
    """

    id: str
    deployment: str


class RunningStep(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a step that an isolated worker is running, and how to retry it after a crash."""

    invocation: str
    completion: int
    name: str
    # The number of attempts used, including this one.
    attempts: int
    # True if repeated crashes eventually fail the step.
    has_limit: bool
    # The delay before the invocation's next attempt.
    retry_ms: int


class IsolatedExit(msgspec.Struct, frozen=True):
    """Reports that an isolated worker has exited, and which steps it was running.

    ``cause`` is a phrase such as "died with SIGSEGV".
    """

    cause: str
    steps: list[RunningStep]
