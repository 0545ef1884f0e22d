"""The commands and messages for flow control.

They are part of the ``Command`` union in ``commands.py``, and are applied by
``invocations/pools.py`` and the ``pools`` package.
"""

import msgspec

from perdure.core.ids import InvocationId


class RefreshPools(msgspec.Struct, frozen=True, array_like=True, tag=25, gc=False):
    """Re-evaluates a batch of pools after a rule change, and starts eligible invocations."""

    pools: tuple[bytes, ...]
    # In the final batch, the LSN since which all pools have been processed. Otherwise 0.
    done_lsn: int = 0


class PoolChange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The shared pools that one run of an invocation now belongs to, and its priority in them."""

    id: InvocationId
    accepted_lsn: int
    pools: tuple[str, ...]
    priority: int


class ChangePools(msgspec.Struct, frozen=True, array_like=True, tag=80, gc=False):
    """Moves a batch of waiting invocations to their handlers' current pools.

    Invocations that have started or ended in the meantime are skipped.
    """

    changes: tuple[PoolChange, ...]
    # The new value of ``POOLS_DIGEST``.
    digest: int


class AcquireSlot(msgspec.Struct, frozen=True, array_like=True, tag=26, gc=False):
    """Requests a slot in a shared pool for the invocation ``id``.

    The request goes to the pool's "home", the partition that stores the pool. The reply is a
    ``SlotDecision`` message.
    """

    id: InvocationId
    ticket: int
    pool: str
    service: str
    priority: int
    # True for a first start or a retry, both of which count towards the rate limit.
    is_new: bool
    # True if the pool may reject the request when its queue is full.
    may_reject: bool
    # True if the invocation already holds the slot, and is registering it again after data loss.
    is_held: bool = False


class ReleaseSlot(msgspec.Struct, frozen=True, array_like=True, tag=27, gc=False):
    """Releases a slot in a shared pool, or withdraws a queued request for one."""

    id: InvocationId
    ticket: int
    pool: str


class SlotDecision(msgspec.Struct, frozen=True, array_like=True, tag=28, gc=False):
    """A shared pool's reply to an ``AcquireSlot`` request.

    Normally the pool replies only when it grants the slot. If the request has ``may_reject`` set,
    the pool also replies on queuing or rejecting it, because a client is waiting to learn whether
    its call was accepted.
    """

    id: InvocationId
    ticket: int
    pool: str
    is_granted: bool = True
    # The pattern of the rule that rejected the request, if any.
    rejected_by: str = ""
    retry_after_ms: int = 0


class ForgetMembers(msgspec.Struct, frozen=True, array_like=True, tag=29, gc=False):
    """Discards all of one partition's slots and queued requests in shared pools.

    After data loss on either side, ``partition`` and the pools may disagree about who holds a slot.
    The partition sends this to start afresh, and then registers its running and waiting invocations
    again.
    """

    partition: int


class HoldPool(msgspec.Struct, frozen=True, array_like=True, tag=60, gc=False):
    """Stops a shared pool from granting slots for ``duration_ms``.

    The message goes to the partition that stores the pool.
    """

    pool: str
    duration_ms: int


class AcquirePermit(msgspec.Struct, frozen=True, array_like=True, tag=72, gc=False):
    """Asks a pool to let a running invocation retry a step.

    The request goes to the partition that stores the pool. A ``GrantPermit`` message comes back
    once the rate limit allows the retry.
    """

    id: InvocationId
    pool: str
    service: str
    priority: int


class GrantPermit(msgspec.Struct, frozen=True, array_like=True, tag=73, gc=False):
    """Allows an invocation to retry a step, in reply to an ``AcquirePermit`` request.

    The pool sends this once it is no longer on hold (see ``HoldPool``) and its rate limit allows
    the retry.
    """

    id: InvocationId
    pool: str


class ChargeStart(msgspec.Struct, frozen=True, array_like=True, tag=77, gc=False):
    """Asks a pool to let an invocation start now, although it was admitted a while ago.

    The request goes to the partition that stores the pool, which replies with a ``StartDecision``.
    """

    id: InvocationId
    pool: str
    admitted_at_ms: int


class StartDecision(msgspec.Struct, frozen=True, array_like=True, tag=78, gc=False):
    """A pool's reply to a ``ChargeStart`` request."""

    id: InvocationId
    pool: str
    is_allowed: bool


PoolMessage = (
    AcquireSlot
    | ReleaseSlot
    | SlotDecision
    | ForgetMembers
    | HoldPool
    | AcquirePermit
    | GrantPermit
    | ChargeStart
    | StartDecision
)
