"""Journals, which record an invocation's commands and their results.

| table | key | row |
| --- | --- | --- |
| ``journal`` | id, u32 index | ``Entry`` |
| ``notifications`` | id, notification id | journal index, and whether the notification failed |
| | id, id of a shared invocation that it has joined | how many calls to it were cancelled |
| | id, digest of a reusable workflow's key | how many times the run has started it |
| ``events`` | id, u32 number | a diagnostic ``Event``, such as a failed attempt |
| ``late_awakeables`` | id, u32 number | ``Entry`` of a signal that arrived after the end |
| ``awakeable_forwards`` | id, id of a rerun that retained its awakeables | 0 |
"""

from enum import IntEnum

import msgspec

from perdure.core.ids import InvocationId
from perdure.core.labels import Labels
from perdure.engine.tables.coalescing import CoalescingOptions
from perdure.engine.tables.futures import Future
from perdure.engine.tables.invocations import FlowControl
from perdure.engine.tables.keys import text_suffix

_JOINED = b"r"


class CallInfo(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A call's child invocation and options, resolved once when the call is journaled."""

    child: InvocationId
    kind: int
    key: str | None
    completion_retention_ms: int
    journal_retention_ms: int
    # Continues the caller's trace, if there is one.
    traceparent: str | None = None
    # Set if the call shares an invocation. ``child`` then identifies only the call itself.
    coalescing: CoalescingOptions | None = None
    # Set if the call has a priority or shared pools. Otherwise, the scope and limit key are taken
    # from the journal command.
    flow: FlowControl | None = None
    # Changes to the labels that the child inherits.
    labels: Labels = ()
    deadline_ms: int = 0
    host: str = ""

    @property
    def own_child(self) -> InvocationId | None:
        """The invocation that this call started, or None if other calls may share it."""
        return self.child if self.coalescing is None else None


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A journaled command or notification, with its payload exactly as it was received."""

    type: int
    payload: bytes
    appended_at_ms: int
    call: CallInfo | None = None
    # The root chunk that holds the remainder of a large payload. Only set in stored rows.
    root: bytes | None = None


class EventKind(IntEnum):
    TRANSIENT_ERROR = 0
    PAUSED = 1
    SUSPENDED = 2


class AttemptFailure(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A user-facing description of why an attempt failed."""

    code: int
    message: str
    stacktrace: str = ""
    error_code: str = ""
    command_index: int | None = None
    command_name: str | None = None
    command_type: int | None = None


class Event(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A diagnostic event that occurred after journal entry ``after_index``."""

    kind: int
    after_index: int
    appended_at_ms: int
    failure: AttemptFailure | None = None
    # What a suspended invocation is waiting for, or None if the tree is too large to store.
    awaiting: Future | None = None


def completion_suffix(completion_id: int) -> bytes:
    """Returns the ``notifications`` key suffix for a completion."""
    return b"c" + completion_id.to_bytes(4)


def signal_suffix(index: int) -> bytes:
    """Returns the ``notifications`` key suffix for a numbered signal."""
    return b"s" + index.to_bytes(4)


def named_signal_suffix(name: str) -> bytes:
    """Returns the ``notifications`` key suffix for a named signal."""
    return b"n" + text_suffix(name)


def joined_suffix(shared: InvocationId) -> bytes:
    """Returns the ``notifications`` key suffix that records a handler's calls to ``shared``.

    ``shared`` is an invocation that several calls can join, such as a batch. The row belongs to the
    calling invocation, and counts how many of its calls to ``shared`` were cancelled.
    """
    return _JOINED + shared


def start_count_suffix(digest: bytes) -> bytes:
    """Returns the key suffix of the row that counts a run's starts of a reusable workflow.

    The row is in ``notifications``, and ``digest`` is the digest of the workflow's key.
    """
    return b"w" + digest


def parse_joined_suffix(suffix: bytes) -> InvocationId | None:
    """Extracts the invocation id from a ``joined_suffix``. Returns None for any other suffix."""
    return InvocationId(suffix[len(_JOINED) :]) if suffix.startswith(_JOINED) else None


def pack_notification(index: int, failed: bool) -> int:
    """Packs a journal index and a failure flag into a row of ``notifications``."""
    return index << 1 | failed


def unpack_notification(row: int) -> tuple[int, bool]:
    """Unpacks a ``notifications`` row into its journal index and failure flag."""
    return row >> 1, bool(row & 1)
