"""Pools: how many invocations of a scope run, and which ones wait.

| table | key | row |
| --- | --- | --- |
| ``pools`` | pool, branch or queue | ``Pool`` |
| ``pool_turns`` | the same, number of a line, position | key of a branch, or id of an invocation |
| ``pool_times`` | time in ms, pool | 0 |
| ``pool_tickets`` | id of an invocation | ``PoolTicket`` |
| ``pool_members`` | shared pool, id of an invocation; or a ``permit_key`` | ``PoolMember`` |

``pool_times`` says when a pool with a rate has to be looked at.

A **shared pool** has a name that begins with ``@``, such as ``@openai/acme``. All rows of
``@openai`` are in its home, the partition of the hash of this name. Invocations are members from
any partition: ``pool_tickets`` is on their side, ``pool_members`` on that of the pool.

Scope and limit key name up to three pools, one within the other: ``acme``, ``acme/growth``,
``acme/growth/alice``. An invocation that waits is in a queue below the last of them. There is one
queue for each service, and for exclusive calls one for each object. These queues are below a branch
of their own, ``acme/growth/``, beside the pools within ``acme/growth``. So each key of a pool has
one turn, however many services it calls. Retries that wait for a rate limit have a separate queue
for each service, so they take turns with new calls.
"""

from functools import lru_cache

import msgspec

from perdure.core.hashing import key_partition_key
from perdure.engine.tables.invocations import (
    PRIORITY_LOWEST,
    FlowControl,
    HandlerKind,
    Inboxed,
    Queued,
    Target,
    filed_service,
)
from perdure.engine.tables.keys import object_group

STARTED = PRIORITY_LOWEST + 1
"""Branches have a line for each urgency, which is its number. With this added, it is the line for
invocations that ran before. These need no start of a rate."""

RUNNING = 2 * STARTED
"""With this added, it is the line for running invocations that retry a step. These count towards
rate limits, but need no slot."""

STEPS_SUFFIX = "/steps"
"""Follows a service's name in the key of the queue for those retries."""

RETRIES_SUFFIX = "/retries"
"""Follows a service's name in the key of the queue for its rate-limited retries."""

_QUEUE_MARK = b"//"  # no pool's name has it, because no part is empty


class FifoRange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """First come, first served: positions ``[head, tail)``, of which ``count`` are taken."""

    number: int
    head: int
    tail: int
    count: int


class Pool(msgspec.Struct, frozen=True, array_like=True):
    """A pool, branch or queue. It has no row if nothing runs or waits in it.

    - ``usage``: invocations that run. Only pools count them.
    - ``waiting``: invocations that wait in it and below. Branches don't count them.
    - ``lines``: in the order in which they are served.
    - ``turn``: position in its parent's line of the default urgency, plus 1. 0 if it isn't there.
    - ``is_parked``: the queue waits for the lock of its object, in whose inbox it is.
    - ``turns``: number of a line and position, for other lines of its parent.
    - ``arrival_us``: with a rate, the time in which all starts so far would fit, in microseconds.
    - ``look_at_ms``: its time in ``pool_times``, or 0.
    - ``starts``: since its turn began, or for the outermost pool since the last less urgent start.
    - ``held_until_ms``: unless this is 0, nothing starts. The timer of ``look_at_ms`` resets it.
    """

    usage: int = 0
    waiting: int = 0
    lines: tuple[FifoRange, ...] = ()
    turn: int = 0
    is_parked: bool = False
    turns: tuple[tuple[int, int], ...] = ()
    arrival_us: int = 0
    look_at_ms: int = 0
    starts: int = 0
    held_until_ms: int = 0


class PoolTicket(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The request of an invocation for places in its shared pools, and then these places.

    - ``number``: unique in the partition. The pool's answers have it.
    - ``granted``: so many pools have given it a place. It asks one after the other.
    - ``requested_at_ms``: when it asked the present one.
    - ``may_reject``: its client doesn't know yet that the call is accepted.
    - ``order``: the pools in the order in which it asks, if that isn't the one in its call.
    """

    number: int
    granted: int
    requested_at_ms: int
    may_reject: bool = False
    order: tuple[str, ...] = ()

    def pools(self, flow: FlowControl) -> tuple[str, ...]:
        """Returns the shared pools in the order in which the invocation asks. ``flow``: its own."""
        return self.order or flow.pools

    def current_pool(self, flow: FlowControl) -> str | None:
        """Returns the pool that it asks now. None if it has all places."""
        pools = self.pools(flow)
        return pools[self.granted] if self.granted < len(pools) else None


class PoolMember(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An invocation that runs or waits in a shared pool, or its request for a permit in any pool.

    ``line`` and ``position``: in the queue, while it waits. ``since_ms``: when it began to.
    """

    ticket: int
    queue: bytes
    is_running: bool
    line: int
    position: int
    since_ms: int


EMPTY = Pool()


@lru_cache(maxsize=4096)
def pools_of(flow: FlowControl) -> tuple[bytes, ...]:
    """Returns the keys of the pools that an invocation counts in, from the scope down."""
    return path_of(f"{flow.scope}/{flow.limit_key}" if flow.limit_key else flow.scope)


@lru_cache(maxsize=4096)
def path_of(pool: str) -> tuple[bytes, ...]:
    """Returns the keys of a pool and those around it, the outermost first."""
    parts = pool.split("/")
    return tuple("/".join(parts[:length]).encode() for length in range(1, len(parts) + 1))


def innermost_pools(flow: FlowControl) -> tuple[str, ...]:
    """Returns the names of an invocation's innermost pools: in its scope, then the shared ones."""
    return (pools_of(flow)[-1].decode(), *flow.pools) if flow.scope else flow.pools


def is_shared(key: bytes) -> bool:
    """Returns whether a pool, branch or queue belongs to a shared pool."""
    return key.startswith(b"@")


@lru_cache(maxsize=4096)
def home_key(pool: str) -> int:
    """Returns the partition key of a shared pool. It is the same for all pools within one."""
    return key_partition_key(pool.partition("/")[0])


def shared_queue(pool: str, service: str) -> bytes:
    """Returns the key of the queue in which calls of a service wait for a shared pool."""
    return pool.encode() + _QUEUE_MARK + service.encode()


def member_key(root: bytes, invocation: bytes) -> bytes:
    """Returns the key of an invocation in ``pool_members``. ``root``: such as ``@openai``."""
    return root + b"/" + invocation


def permit_key(root: bytes, invocation: bytes) -> bytes:
    """Returns the key in ``pool_members`` of an invocation's request to retry a step."""
    return root + _QUEUE_MARK + invocation


def is_permit_queue(key: bytes) -> bool:
    """Returns whether a queue holds requests to retry steps, rather than waiting invocations."""
    name = key.partition(_QUEUE_MARK)[2]
    return name.endswith(STEPS_SUFFIX.encode()) and lock_of_queue(key) is None


def queue_of(flow: FlowControl, target: Target) -> bytes:
    """Returns the key of the queue in which an invocation waits."""
    return pools_of(flow)[-1] + _QUEUE_MARK + _queue_name(flow, target)


def line_of(flow: FlowControl, is_new: bool) -> int:
    """Returns the number of the queue's line for an invocation. ``is_new``: it hasn't started."""
    return 2 * flow.priority + is_new


def queue_and_line_of(row: Inboxed | Queued) -> tuple[bytes, int]:
    """Returns the queue and the line in which an invocation waits in its scope."""
    flow, target = row.spec.flow, row.spec.target
    assert flow is not None
    if isinstance(row, Queued) and row.needs_start:
        name = (target.service + RETRIES_SUFFIX).encode()
        return pools_of(flow)[-1] + _QUEUE_MARK + name, line_of(flow, is_new=True)
    return queue_of(flow, target), line_of(flow, is_new=isinstance(row, Inboxed))


def branch_line(line: int) -> int:
    """Returns the number of the line for branches that serves a line of queues."""
    return line >> 1 if line & 1 else (line >> 1) + STARTED


def _queue_name(flow: FlowControl, target: Target) -> bytes:
    if target.kind == HandlerKind.EXCLUSIVE:
        return object_group(filed_service(target.service, flow), target.key or "")
    return target.service.encode()


def parent_of(key: bytes) -> bytes | None:
    """Returns the key of what a pool, branch or queue belongs to. None for a scope."""
    pool, mark, _ = key.partition(_QUEUE_MARK)
    if mark:
        return pool + b"/"
    if key.endswith(b"/"):
        return key[:-1]
    return key.rpartition(b"/")[0] or None


def is_queue(key: bytes) -> bool:
    return _QUEUE_MARK in key


def is_pool(key: bytes) -> bool:
    """Returns whether a key names a pool, and neither a branch nor a queue."""
    return not key.endswith(b"/") and _QUEUE_MARK not in key


def pool_of_queue(key: bytes) -> bytes:
    """Returns the key of the innermost pool of a queue."""
    return key.partition(_QUEUE_MARK)[0]


def lock_of_queue(key: bytes) -> bytes | None:
    """Returns the group of the object whose exclusive calls wait in a queue, or None."""
    name = key.partition(_QUEUE_MARK)[2]
    return name if b"\0" in name else None


def root_of(key: bytes) -> bytes:
    """Returns the key of the outermost pool."""
    return key.partition(b"/")[0]


def turn_key(key: bytes, line: int, position: int) -> bytes:
    """Returns the key of a position in ``pool_turns``."""
    return key + line.to_bytes(1) + position.to_bytes(8)


def time_key(at_ms: int, pool: bytes) -> bytes:
    """Returns the key of a pool in ``pool_times``, which sorts by time."""
    return at_ms.to_bytes(8) + pool
