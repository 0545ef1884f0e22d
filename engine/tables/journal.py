"""Journals: the recorded steps of an invocation.

| table | key | row |
| --- | --- | --- |
| ``journal`` | id, u32 index | ``Entry`` |
| ``notifications`` | id, notification id | journal index, and whether the notification failed |
| | id, id of a shared invocation that it has joined | how many calls to it were cancelled |
| | id, digest of a reusable workflow's key | how often the run has started it |
| ``events`` | id, u32 number | ``Event``: failed attempts and the like, for people |
| ``late_awakeables`` | id, u32 number | ``Entry`` of a signal that arrived after the end |
| ``awakeable_forwards`` | id, id of a rerun | 0: the rerun has kept awakeables of that invocation |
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
    """Child invocation and options of a call. They are determined once, when the call is recorded.

    ``traceparent`` continues the trace of the caller, if there is one. ``coalescing``: the call
    joins others, and ``child`` is not the id of the shared invocation. ``flow``: scope and limit
    key with an urgency, or with shared pools; None if the call only has what its command says.
    ``labels``: changes to those that the child inherits.
    """

    child: InvocationId
    kind: int
    key: str | None
    completion_retention_ms: int
    journal_retention_ms: int
    traceparent: str | None = None
    coalescing: CoalescingOptions | None = None
    flow: FlowControl | None = None
    labels: Labels = ()
    deadline_ms: int = 0
    host: str = ""

    @property
    def own_child(self) -> InvocationId | None:
        """The invocation that this call alone has made, if there is one."""
        return self.child if self.coalescing is None else None


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A command or notification: its type code, and the payload as it was received.

    ``root`` is set only in stored rows. It is the chunk that holds the rest of the payload.
    """

    type: int
    payload: bytes
    appended_at_ms: int
    call: CallInfo | None = None
    root: bytes | None = None


class EventKind(IntEnum):
    TRANSIENT_ERROR = 0
    PAUSED = 1
    SUSPENDED = 2


class AttemptFailure(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Reason why an attempt failed, as it is shown to people."""

    code: int
    message: str
    stacktrace: str = ""
    error_code: str = ""
    command_index: int | None = None
    command_name: str | None = None
    command_type: int | None = None


class Event(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An event after journal entry ``after_index``.

    ``awaiting``: the notifications that a suspended invocation waits for. None if there are too
    many.
    """

    kind: int
    after_index: int
    appended_at_ms: int
    failure: AttemptFailure | None = None
    awaiting: Future | None = None


def completion_suffix(completion_id: int) -> bytes:
    """Returns the suffix of a completion in ``notifications``."""
    return b"c" + completion_id.to_bytes(4)


def signal_suffix(index: int) -> bytes:
    """Returns the suffix of a signal with an index in ``notifications``."""
    return b"s" + index.to_bytes(4)


def named_signal_suffix(name: str) -> bytes:
    """Returns the suffix of a signal with a name in ``notifications``."""
    return b"n" + text_suffix(name)


def joined_suffix(shared: InvocationId) -> bytes:
    """Returns the suffix of a shared invocation in ``notifications``."""
    return _JOINED + shared


def start_count_suffix(digest: bytes) -> bytes:
    """Returns the suffix of a count of workflow starts in ``notifications``."""
    return b"w" + digest


def parse_joined_suffix(suffix: bytes) -> InvocationId | None:
    """Returns the shared invocation that a row of ``notifications`` refers to, or None."""
    return InvocationId(suffix[len(_JOINED) :]) if suffix.startswith(_JOINED) else None


def pack_notification(index: int, failed: bool) -> int:
    """Returns a row of ``notifications``: index of the latest entry, and whether it failed."""
    return index << 1 | failed


def unpack_notification(row: int) -> tuple[int, bool]:
    """Returns the journal index, and whether the notification is a failure."""
    return row >> 1, bool(row & 1)
