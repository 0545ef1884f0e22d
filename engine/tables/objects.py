"""Virtual objects and workflows: locks, inboxes, state and promises.

| table | key | row |
| --- | --- | --- |
| ``locks`` | group | ``Lock`` |
| ``inbox`` | group, u64 sequence | ``Waiting`` |
| ``state`` | group, state key | ``StateEntry`` |
| ``initial_state`` | id of a workflow's run, state key | ``InitialValue`` |
| ``promises`` | group, name | ``Promise`` |
| ``listeners`` | group, hash of a promise's name, caller, completion id | ``CallerSink`` |
| ``names`` | group | ``ObjectNames``, if the group ends in a hash |

The group identifies the object (see ``keys.object_group``).
"""

import hashlib

import msgspec

from perdure.core.ids import InvocationId
from perdure.engine.tables.invocations import Result


class Lock(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A virtual object's lock. Those waiting for it are queued in the ``inbox`` table."""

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
    """A placeholder that waits for an object's lock on behalf of the calls in a pool's queue.

    Calls normally wait for the lock in the object's inbox. Exclusive calls that have a scope wait
    in their pool's queue instead, so this entry represents that queue in the inbox.
    """

    # The queue's key in ``pools``.
    key: bytes


Waiting = WaitingInvocation | WaitingMutation | WaitingQueue


class StateEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A key-value pair in an object's state.

    The key is repeated here because a long key is hashed when it is used in the table key.
    """

    key: bytes
    value: bytes


class InitialValue(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A saved value from a workflow's state, which a rerun uses to undo later changes.

    ``value`` is what ``key`` held at the last ``continue_as_new``, or None if the key wasn't set.
    """

    key: bytes
    value: bytes | None


class Promise(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A workflow's promise. Callers that wait for its result are in ``listeners``."""

    name: str
    result: Result | None
    completed_lsn: int = 0


class ObjectNames(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An object's full service name and key, stored when they are too long for its table keys."""

    service: str
    key: str


def listeners_group(group: bytes, promise_suffix: bytes) -> bytes:
    """Returns the key prefix for a promise's rows in ``listeners``.

    It ends in a fixed-length hash, so one promise's prefix never matches another promise's rows.
    """
    return group + hashlib.sha256(promise_suffix).digest()
