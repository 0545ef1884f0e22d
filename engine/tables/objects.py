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

The group is that of the object (``keys.object_group``).
"""

import hashlib

import msgspec

from perdure.core.ids import InvocationId
from perdure.engine.tables.invocations import Result


class Lock(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The lock of a key, which is held by an exclusive invocation.

    Positions ``[head, tail)`` of the inbox wait for it. Some may be empty.
    """

    holder: InvocationId
    acquired_at_ms: int
    head: int
    tail: int


class WaitingInvocation(msgspec.Struct, frozen=True, array_like=True, tag=0, gc=False):
    """An invocation in an inbox."""

    id: InvocationId


class WaitingMutation(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """An operator's request to replace the whole state of an object.

    It is dropped if the state has another ``version``. None accepts any version.
    """

    version: str | None
    entries: tuple[tuple[bytes, bytes], ...]


class WaitingQueue(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """A queue of exclusive calls in a scope. ``key``: its key in ``pools``."""

    key: bytes


Waiting = WaitingInvocation | WaitingMutation | WaitingQueue


class StateEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A state value with its complete key. The key of the row may end in a hash."""

    key: bytes
    value: bytes


class InitialValue(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The value that a state key had when a workflow last continued as new, if it had one."""

    key: bytes
    value: bytes | None


class Promise(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A workflow's promise. Callers that wait for its result are in ``listeners``."""

    name: str
    result: Result | None
    completed_lsn: int = 0


class ObjectNames(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Service and key of a group that ends in a hash."""

    service: str
    key: str


def listeners_group(group: bytes, promise_suffix: bytes) -> bytes:
    """Returns the group of the callers that wait for a promise.

    The hash has a fixed length, so no such group is a prefix of another one.
    """
    return group + hashlib.sha256(promise_suffix).digest()
