"""The interface of built-in handlers: their input, their result and their exceptions."""

from collections.abc import Awaitable, Callable

import msgspec


class Call(msgspec.Struct, frozen=True, kw_only=True):
    """The argument passed to a built-in handler, describing the current attempt.

    ``id`` and ``input`` stay the same when the invocation is retried.
    """

    id: str
    # Empty for an unkeyed service.
    key: str
    input: bytes
    headers: tuple[tuple[str, str], ...]
    # The number of earlier attempts that failed.
    failures: int
    # The time since the invocation started or was last resumed.
    waited_ms: int
    # The object's state.
    state: dict[str, bytes] = {}


class Send(msgspec.Struct, frozen=True, kw_only=True):
    """A one-way call to a handler. ``key`` is empty for an unkeyed service."""

    service: str
    handler: str
    input: bytes
    key: str = ""
    headers: tuple[tuple[str, str], ...] = ()


class Reply(msgspec.Struct, frozen=True):
    """A built-in handler's result, along with its state changes and one-way calls.

    These are stored atomically if they fit in one record (see ``EFFECTS_PER_RECORD_MAX`` and
    ``EFFECT_BYTES_PER_RECORD_MAX``).
    """

    result: bytes
    # A value of None deletes the key. Only exclusive handlers may change state.
    state: dict[str, bytes | None] = {}
    sends: tuple[Send, ...] = ()


class TerminalError(Exception):
    """Raised by a built-in handler to fail its invocation without a retry."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code


class RetryLater(Exception):
    """Raised by a built-in handler to retry after ``delay_ms``, overriding its retry policy."""

    def __init__(self, message: str, delay_ms: int) -> None:
        super().__init__(message)
        self.delay_ms = delay_ms


class PauseInvocation(Exception):
    """Raised by a built-in handler to pause its invocation until an operator resumes it."""


Function = Callable[[Call], Awaitable[bytes | Reply]]
"""A built-in handler. Exceptions other than the ones above cause a normal retry.

An attempt may run twice, for example after a crash, so the function must be idempotent for a given
``Call.id``.
"""
