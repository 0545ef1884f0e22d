"""The endpoints that supervised workers provide. Other workers respond to them with 404."""

import msgspec

FREEZE_LIMIT_PATH = "/freeze-limit"
"""``POST`` a decimal number to set the milliseconds after which a frozen worker is replaced."""

ISOLATE_PATH = "/isolate"
"""``POST`` with an ``IsolationRequest`` starts an isolated worker, as a child of this one.

The response is an ``IsolatedExit``, and is sent when that process has exited. Both are JSON.
"""


class IsolationRequest(msgspec.Struct, frozen=True):
    """The worker id and deployment that an isolated worker should connect with."""

    id: str
    deployment: str


class RunningStep(msgspec.Struct, frozen=True, kw_only=True):
    """A step attempt in an isolated worker, and the retry policy to apply if it crashes."""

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
