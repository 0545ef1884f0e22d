"""The flow control tables, which count running invocations and queue waiting ones.

| table | key | row |
| --- | --- | --- |
| ``pools`` | pool, branch or queue | ``Pool`` |
| ``pool_turns`` | key in ``pools``, FIFO number, position | branch key or invocation id |
| ``pool_times`` | wake-up time in ms, rate-limited pool | 0 |
| ``pool_tickets`` | invocation id | ``PoolTicket`` |
| ``pool_members`` | shared pool and invocation id, or a ``permit_key`` | ``PoolMember`` |
| ``released_slots`` | id of an ``Invoked`` invocation that holds no slots | 1 |

A scope and a limit key identify up to three nested pools, such as ``acme``, ``acme/growth`` and
``acme/growth/alice``. An invocation waits in a queue under its innermost pool. There is one queue
per service, and one per object for exclusive calls. Rate-limited retries have a separate queue per
service, so they alternate with new calls.

A pool's queues are grouped under a single *branch*, such as ``acme/growth/``. The branch takes
turns with the child pools as one unit, so calling more services doesn't earn more turns.

The name of a **shared pool** starts with ``@``, as in ``@openai/acme``. The first segment is hashed
to select the pool's *home* partition, which stores all rows under ``@openai``. Invocations in any
partition can use the pool. A ``PoolTicket`` is stored with the invocation, and a ``PoolMember``
with the pool.
"""

from functools import lru_cache

import msgspec

from perdure.core.hashing import key_partition_key
from perdure.engine.tables.invocations import (
    PRIORITY_LOWEST,
    FlowControl,
    HandlerKind,
    Target,
    filed_service,
)
from perdure.engine.tables.keys import object_group

STARTED = PRIORITY_LOWEST + 1
"""The offset of the FIFO numbers for resuming invocations, which are exempt from rate limits.

Each node in the pool tree lists its waiting children in numbered FIFOs, called *lines*. A line's
number is a priority plus an offset: 0 for new invocations, or else ``STARTED`` or ``RUNNING``.
"""

RUNNING = 2 * STARTED
"""The offset of the FIFO numbers for step retries, which are rate limited but need no slot."""

STEPS_SUFFIX = "/steps"
"""Appended to a service name to form the name of its queue for step retries."""

RETRIES_SUFFIX = "/retries"
"""Appended to a service name to form the name of its queue for rate-limited retries."""

_QUEUE_MARK = b"//"  # Can't occur in a pool's name, because segments are never empty.


class FifoRange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The bounds of one FIFO (a *line*) in the ``pool_turns`` table.

    The FIFO has ``count`` entries, at positions in ``[head, tail)``. Removed entries leave gaps.
    """

    number: int
    head: int
    tail: int
    count: int


class Pool(msgspec.Struct, frozen=True, array_like=True):
    """The counters and FIFOs of one node in the pool tree. Idle nodes have no row.

    A node is a pool, a queue of invocations, or the *branch* that groups a pool's queues.
    """

    # The number of running invocations. Only maintained for pools.
    usage: int = 0
    # The number of invocations waiting in this subtree. Not maintained for branches.
    waiting: int = 0
    # The non-empty lines, sorted by number.
    lines: tuple[FifoRange, ...] = ()
    # The node's position in its parent's default-priority line plus 1, or 0 if it isn't listed.
    turn: int = 0
    # True if this queue is waiting in its object's inbox for the lock.
    is_parked: bool = False
    # The node's (line number, position) in each of its parent's other lines.
    turns: tuple[tuple[int, int], ...] = ()
    # The rate limiter's theoretical arrival time (see ``pools/rates.py``).
    arrival_us: int = 0
    # The pool's wake-up time in ``pool_times``, or 0.
    look_at_ms: int = 0
    # The number of starts in the current turn. In a root pool, this counter instead determines when
    # a lower priority is served. In a queue, bit n is set if priority n's next start goes to a new
    # invocation rather than a resuming one.
    starts: int = 0
    # While this is nonzero, nothing starts. The wake-up timer resets it.
    held_until_ms: int = 0
    # Like ``arrival_us``, but counts only late starts. late_arrival_us <= arrival_us.
    late_arrival_us: int = 0


class PoolTicket(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Tracks the slots that an invocation has requested and acquired in shared pools."""

    # Unique within the partition, and echoed in the pools' responses.
    number: int
    # The number of pools that have granted a slot. Slots are requested one at a time.
    granted: int
    # When the current request was sent.
    requested_at_ms: int
    # True if the client hasn't been told yet that its call was accepted.
    may_reject: bool = False
    # The acquisition order, if it differs from the order in the call.
    order: tuple[str, ...] = ()

    def pools(self, flow: FlowControl) -> tuple[str, ...]:
        """Returns the invocation's shared pools, in the order in which slots are requested."""
        return self.order or flow.pools

    def current_pool(self, flow: FlowControl) -> str | None:
        """Returns the shared pool that the invocation is waiting for, or None if there is none."""
        pools = self.pools(flow)
        return pools[self.granted] if self.granted < len(pools) else None


class PoolMember(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An invocation that holds or is waiting for a slot in a shared pool.

    The same row type represents a queued request to retry a step, in any kind of pool.
    """

    ticket: int
    queue: bytes
    is_running: bool
    # The member's line and position in the queue, while it is waiting.
    line: int
    position: int
    # When the member started waiting or running.
    since_ms: int


EMPTY = Pool()


@lru_cache(maxsize=4096)
def pools_of(flow: FlowControl) -> tuple[bytes, ...]:
    """Returns the keys of the nested pools for an invocation's scope and limit key.

    The outermost pool comes first. For example, scope ``acme`` and limit key ``growth`` give
    ``(b"acme", b"acme/growth")``.
    """
    return path_of(f"{flow.scope}/{flow.limit_key}" if flow.limit_key else flow.scope)


@lru_cache(maxsize=4096)
def path_of(pool: str) -> tuple[bytes, ...]:
    """Returns the keys of a pool and its ancestors: ``"a/b"`` gives ``(b"a", b"a/b")``."""
    parts = pool.split("/")
    return tuple("/".join(parts[:length]).encode() for length in range(1, len(parts) + 1))


def innermost_pools(flow: FlowControl) -> tuple[str, ...]:
    """Returns the names of an invocation's pools, excluding their ancestors.

    The scope's pool (``scope`` or ``scope/limit_key``), if any, comes before the shared pools.
    """
    return (pools_of(flow)[-1].decode(), *flow.pools) if flow.scope else flow.pools


def is_shared(key: bytes) -> bool:
    """Returns whether ``key`` identifies a shared pool, or one of its branches or queues."""
    return key.startswith(b"@")


@lru_cache(maxsize=4096)
def home_key(pool: str) -> int:
    """Returns the partition key that determines where a shared pool is stored.

    Only the first segment is hashed, so ``@openai/acme`` is in the same partition as ``@openai``.
    """
    return key_partition_key(pool.partition("/")[0])


def shared_queue(pool: str, service: str) -> bytes:
    """Returns the key of a service's queue within a shared pool."""
    return pool.encode() + _QUEUE_MARK + service.encode()


def member_key(root: bytes, invocation: bytes) -> bytes:
    """Returns an invocation's key in the ``pool_members`` table.

    ``root`` is the first segment of the shared pool's name, such as ``@openai``.
    """
    return root + b"/" + invocation


def permit_key(root: bytes, invocation: bytes) -> bytes:
    """Returns the key under which the ``pool_members`` table stores a request to retry a step."""
    return root + _QUEUE_MARK + invocation


def is_permit_queue(key: bytes) -> bool:
    """Returns whether a queue holds requests to retry steps, rather than waiting invocations."""
    name = key.partition(_QUEUE_MARK)[2]
    return name.endswith(STEPS_SUFFIX.encode()) and lock_of_queue(key) is None


def queue_of(flow: FlowControl, target: Target) -> bytes:
    """Returns the key of the queue in which an invocation waits."""
    return pools_of(flow)[-1] + _QUEUE_MARK + _queue_name(flow, target)


def line_of(flow: FlowControl, is_new: bool) -> int:
    """Returns the number of the FIFO (*line*) in which an invocation waits.

    A queue has two FIFOs per priority: an even-numbered one for resuming invocations and an
    odd-numbered one for new ones and retries. Rate limits apply only to the latter.
    """
    return 2 * flow.priority + is_new


def branch_line(line: int) -> int:
    """Converts a queue's FIFO number to the numbering that branches and pools use.

    Queues use ``2 * priority + is_new`` (see ``line_of``). Branches and pools use ``priority`` for
    new invocations and ``priority + STARTED`` for resuming ones.
    """
    return priority_of_line(line) + (0 if is_new_line(line) else STARTED)


def priority_of_line(line: int) -> int:
    """Returns the priority of the invocations in a queue's line."""
    return line >> 1


def is_new_line(line: int) -> bool:
    """Returns whether starting an invocation from a queue's line counts towards rate limits."""
    return line & 1 == 1


def is_new_next(queue: Pool, priority: int) -> bool:
    """Returns whether it is the turn of a queue's new invocations rather than its resuming ones."""
    return queue.starts >> priority & 1 == 1


def _queue_name(flow: FlowControl, target: Target) -> bytes:
    if target.kind == HandlerKind.EXCLUSIVE:
        return object_group(filed_service(target.service, flow), target.key or "")
    return target.service.encode()


def parent_of(key: bytes) -> bytes | None:
    """Returns the parent key of a pool, branch or queue, or None for a root pool."""
    pool, mark, _ = key.partition(_QUEUE_MARK)
    if mark:
        return pool + b"/"
    if key.endswith(b"/"):
        return key[:-1]
    return key.rpartition(b"/")[0] or None


def is_queue(key: bytes) -> bool:
    return _QUEUE_MARK in key


def is_pool(key: bytes) -> bool:
    """Returns whether a key refers to a pool, rather than a branch or a queue."""
    return not key.endswith(b"/") and _QUEUE_MARK not in key


def pool_of_queue(key: bytes) -> bytes:
    """Returns the key of the innermost pool containing the given queue."""
    return key.partition(_QUEUE_MARK)[0]


def lock_of_queue(key: bytes) -> bytes | None:
    """Returns the key of the lock that a queue's calls must acquire, or None if there is none."""
    name = key.partition(_QUEUE_MARK)[2]
    return name if b"\0" in name else None


def root_of(key: bytes) -> bytes:
    """Returns the top-level pool that a key belongs to, such as ``acme`` for ``acme/growth``."""
    return key.partition(b"/")[0]


def turn_key(key: bytes, line: int, position: int) -> bytes:
    """Returns the key of a FIFO entry in the ``pool_turns`` table.

    ``key`` is the pool, branch or queue that owns the FIFO, and ``line`` is the FIFO's number.
    """
    return key + line.to_bytes(1) + position.to_bytes(8)


def time_key(at_ms: int, pool: bytes) -> bytes:
    """Returns the key of a wake-up timer in the ``pool_times`` table. Keys sort by time."""
    return at_ms.to_bytes(8) + pool
