"""Commands and messages of pools. ``commands.py`` lists them with all others.

``invocations/pools.py`` and ``pools/shared_pools.py`` apply them.
"""

import msgspec

from perdure.core.ids import InvocationId


class RefreshPools(msgspec.Struct, frozen=True, array_like=True, tag=25, gc=False):
    """Starts what waits in some pools and now has room, because rules have changed.

    ``done_lsn``: all pools were processed since that record. 0: more will follow.
    """

    pools: tuple[bytes, ...]
    done_lsn: int = 0


class AcquireSlot(msgspec.Struct, frozen=True, array_like=True, tag=26, gc=False):
    """Message to the home of a shared pool: an invocation wants to run, and needs a place.

    ``is_new``: the rate counts it, as a first start or a retry. ``may_reject``: it needn't
    wait if the queue is full. ``is_held``: it has the place already, and reports it again after a
    loss of records.
    """

    id: InvocationId
    ticket: int
    pool: str
    service: str
    priority: int
    is_new: bool
    may_reject: bool
    is_held: bool = False


class ReleaseSlot(msgspec.Struct, frozen=True, array_like=True, tag=27, gc=False):
    """Message to the home of a shared pool: an invocation leaves its place, or the queue."""

    id: InvocationId
    ticket: int
    pool: str


class SlotDecision(msgspec.Struct, frozen=True, array_like=True, tag=28, gc=False):
    """Answer of a shared pool to ``AcquireSlot``. Sent when there is a place.

    An invocation that may be refused also learns that it waits, or else by which rule it can't.
    """

    id: InvocationId
    ticket: int
    pool: str
    is_granted: bool = True
    rejected_by: str = ""
    retry_after_ms: int = 0


class ForgetMembers(msgspec.Struct, frozen=True, array_like=True, tag=29, gc=False):
    """Message after a loss of records: shared pools forget all invocations of ``partition``.

    It then reports again which of them run and wait.
    """

    partition: int


class HoldPool(msgspec.Struct, frozen=True, array_like=True, tag=60, gc=False):
    """Message to the home of a shared pool: it grants no places for ``duration_ms``."""

    pool: str
    duration_ms: int


class AcquirePermit(msgspec.Struct, frozen=True, array_like=True, tag=72, gc=False):
    """Message to the home of a pool: a running invocation wants to retry a step."""

    id: InvocationId
    pool: str
    service: str
    priority: int


class GrantPermit(msgspec.Struct, frozen=True, array_like=True, tag=73, gc=False):
    """The response to ``AcquirePermit``, once the pool's rate limit and holds allow the retry."""

    id: InvocationId
    pool: str


PoolMessage = (
    AcquireSlot
    | ReleaseSlot
    | SlotDecision
    | ForgetMembers
    | HoldPool
    | AcquirePermit
    | GrantPermit
)
