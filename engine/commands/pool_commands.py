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


class AcquireSlot(msgspec.Struct, frozen=True, array_like=True, tag=26, gc=False):
    """Requests a slot in a shared pool for the invocation ``id``.

    It is sent to the partition that stores the pool (its "home"), which replies with
    ``SlotDecision``.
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
    """A shared pool's response to ``AcquireSlot``.

    It is sent when the slot is granted. A request with ``may_reject`` also gets a response when it
    is queued or rejected.
    """

    id: InvocationId
    ticket: int
    pool: str
    is_granted: bool = True
    # The pattern of the rule that rejected the request, if any.
    rejected_by: str = ""
    retry_after_ms: int = 0


class ForgetMembers(msgspec.Struct, frozen=True, array_like=True, tag=29, gc=False):
    """Discards all shared pool slots held or requested by the invocations in ``partition``.

    That partition sends this after data loss, and then registers its running and waiting
    invocations again.
    """

    partition: int


class HoldPool(msgspec.Struct, frozen=True, array_like=True, tag=60, gc=False):
    """Tells the partition that stores a shared pool to stop granting slots for ``duration_ms``."""

    pool: str
    duration_ms: int


class AcquirePermit(msgspec.Struct, frozen=True, array_like=True, tag=72, gc=False):
    """Asks whether a pool's rate limit allows a running invocation to retry a step.

    It is sent to the partition that stores the pool, which replies with ``GrantPermit``.
    """

    id: InvocationId
    pool: str
    service: str
    priority: int


class GrantPermit(msgspec.Struct, frozen=True, array_like=True, tag=73, gc=False):
    """Allows an invocation to retry a step, in response to ``AcquirePermit``.

    It is sent once the pool's rate limit allows the retry and any ``HoldPool`` has expired.
    """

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
