"""Virtual objects and workflows: locks, inboxes, state and promises.

| table | key | row |
| --- | --- | --- |
| ``locks`` | group | ``Lock`` |
| ``inbox`` | group, u64 sequence | ``Waiting`` |
| ``state`` | group, state key | ``StateEntry`` |
| ``initial_state`` | id of a workflow's run, state key | ``InitialValue`` |
| ``promises`` | group, name | ``Promise`` |
| ``archived_state`` | id of an archived workflow, state key | ``StateEntry`` |
| ``archived_promises`` | id of an archived workflow, name | ``Promise`` |
| ``listeners`` | group, hash of a promise's name, caller, completion id | ``CallerSink`` |
| ``names`` | group | ``ObjectNames``, if the group ends in a hash |

The group identifies the object (see ``keys.object_group``).
"""

import hashlib

import msgspec

from perdure.core.ids import InvocationId
from perdure.engine.tables.invocations import Result


class Lock(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A held lock on a virtual object. Waiters are queued in the ``inbox`` table."""

    holder: InvocationId
    acquired_at_ms: int
    # Waiters occupy inbox positions [head, tail). Cancelled calls leave holes.
    head: int
    tail: int


class WaitingInvocation(msgspec.Struct, frozen=True, array_like=True, tag=0, gc=False):
    """An inbox entry for an invocation that is waiting for the object's lock."""

    id: InvocationId


class WaitingMutation(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """An operator's queued request to replace an object's entire state."""

    # The request is dropped unless the state has this version. None matches any version.
    version: str | None
    entries: tuple[tuple[bytes, bytes], ...]


class WaitingQueue(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """An inbox entry that stands in for a whole queue of calls.

    Calls normally wait for an object's lock in the inbox. Exclusive calls with a scope wait in a
    pool's queue instead, and this entry holds their place in the inbox.
    """

    # The queue's key in ``pools``.
    key: bytes


Waiting = WaitingInvocation | WaitingMutation | WaitingQueue


class StateEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A key-value pair in an object's state.

    The row stores ``key`` in full, because long keys are hashed for lookup.
    """

    key: bytes
    value: bytes


class InitialValue(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A workflow's state entry, saved so that a rerun can undo later changes to it.

    ``value`` is what ``key`` held at the last ``continue_as_new``, or None if the key wasn't set.
    """

    key: bytes
    value: bytes | None


class Promise(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A workflow's promise. Waiting callers are stored separately, in the ``listeners`` table."""

    name: str
    result: Result | None
    completed_lsn: int = 0
    # The number of commands, including the input, that the workflow had recorded at that time. It
    # is 0 before apply version 8, and if the workflow completed the promise itself.
    position: int = 0


class ObjectNames(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The full service name and key of an object.

    This row is only needed when the two strings are too long to fit in a table key.
    """

    service: str
    key: str


def listeners_group(group: bytes, promise_suffix: bytes) -> bytes:
    """Returns a promise's key prefix in the ``listeners`` table.

    The prefix ends in a fixed-length hash, so it never matches another promise's rows.
    """
    return group + hashlib.sha256(promise_suffix).digest()
