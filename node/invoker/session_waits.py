"""The states in which a session waits for its next attempt, as a tagged union.

A session waits for at most one thing at a time, so a single field holds one of these variants, or
None. Each variant owns the timer or queue entry that will wake the session, which lets the session
cancel a wait without knowing its kind. An invocation that never waits creates none of them.
"""

import asyncio

import msgspec

from perdure.node.invoker.concurrency_limiter import QueuedStart


class BackingOff(msgspec.Struct, frozen=True):
    """Waiting for the retry delay to pass."""

    timer: asyncio.TimerHandle

    def cancel(self) -> None:
        self.timer.cancel()


class _Queued(msgspec.Struct, frozen=True):
    """The base class for waits that are backed by a cancellable entry in some queue."""

    entry: QueuedStart

    def cancel(self) -> None:
        self.entry.cancel()


class AwaitingWorker(_Queued, frozen=True):
    """Waiting for a connection from a worker whose code is compatible with the journal."""


class AwaitingHost(_Queued, frozen=True):
    """Waiting for a worker to connect from the host that a sticky invocation is bound to."""

    host: str


class AwaitingLimiter(_Queued, frozen=True):
    """Waiting for the origin's concurrency limiter to admit the attempt."""


class AwaitingSlot(_Queued, frozen=True):
    """Waiting for a free slot on a worker. The session still holds its slot in the invoker."""


class AwaitingLeadership(_Queued, frozen=True):
    """Waiting for confirmation that this node still leads the partition."""


class AwaitingSteps(_Queued, frozen=True):
    """Waiting to avoid overlapping with a step that may still be running."""


class AwaitingIsolation(_Queued, frozen=True):
    """Waiting to run in isolation, because the invocation is suspected of crashing workers."""


class AwaitingExitStatus(_Queued, frozen=True):
    """Waiting to learn why a worker died while running the last attempt in isolation."""


Wait = (
    BackingOff
    | AwaitingWorker
    | AwaitingHost
    | AwaitingLimiter
    | AwaitingSlot
    | AwaitingLeadership
    | AwaitingSteps
    | AwaitingIsolation
    | AwaitingExitStatus
)
