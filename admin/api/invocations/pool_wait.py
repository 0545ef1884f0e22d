"""Finds out why an invocation waits for a pool: the one without room, and its rule."""

from collections.abc import Callable

import msgspec

from perdure.core.ids import InvocationId
from perdure.engine.pools.rules import find_rule
from perdure.engine.pools.saturation import find_closed
from perdure.engine.tables.invocations import Inboxed, Queued, object_of
from perdure.engine.tables.objects import Lock
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.pools import (
    Pool,
    lock_of_queue,
    member_key,
    path_of,
    pools_of,
    queue_and_line_of,
    turn_key,
)
from perdure.engine.tables.ruleset import Rule

# Positions of a queue that are looked at to say how many are before an invocation.
_POSITIONS_MAX = 64
_END_OF_TIME_MS = 1 << 62

StoreOfPool = Callable[[str], PartitionStore | None]
"""Returns the tables of a shared pool's home, or None if another node has them."""


class PoolWait(msgspec.Struct, frozen=True):
    """The wait of an invocation for a pool. ``place``: in the queue, from 1; 0 if unknown.

    ``pool``: the first one without room, from the outermost on, with usage, limit and pattern of
    its rule. It is empty if something else is missing. ``lock``: that of the object, if it is held.
    ``next_at_ms``: when the rate of the pool lets the next one start, 0 if a place is missing.
    ``is_held``: that time is the end of a hold instead.
    ``since_ms``: since when it has waited, if that isn't the time of the invocation's last change.
    """

    place: int
    length: int
    pool: str = ""
    pattern: str = ""
    usage: int = 0
    limit: int = 0
    lock: Lock | None = None
    next_at_ms: int = 0
    since_ms: int = 0
    is_held: bool = False


def pool_wait_of(
    store: PartitionStore,
    id: InvocationId,
    row: Inboxed | Queued,
    now_ms: int,
    home_of: StoreOfPool,
    remote_wait: PoolWait | None = None,
) -> PoolWait | None:
    """Returns what an invocation waits for. None if it isn't in the queue of a pool.

    ``remote_wait``: the answer of another node that leads its shared pool.
    """
    flow = row.spec.flow
    if flow is None or (isinstance(row, Queued) and row.retry_at_ms):
        return None
    # Rate limits apply only to first starts and retries.
    start_ms = now_ms if isinstance(row, Inboxed) or row.needs_start else _END_OF_TIME_MS
    ticket = store.pool_tickets.get(id)
    if ticket is not None and (pool := ticket.current_pool(flow)) is not None:
        home = home_of(pool)
        shared_wait = shared_pool_wait(home, id, pool, now_ms) if home is not None else remote_wait
        if shared_wait is None:
            shared_wait = _known_rule(store, pool)
        return msgspec.structs.replace(shared_wait, since_ms=ticket.requested_at_ms)
    if not flow.scope:
        return None
    queue, line = queue_and_line_of(row)
    position, length = _queue_position(store, queue, line, row.sequence)
    if not length:
        return None
    lock = None
    if isinstance(row, Inboxed) and lock_of_queue(queue) is not None:
        lock = store.locks.get(object_of(row.spec))
    wait = _closed(store, pools_of(flow)[-1].decode(), start_ms)
    return msgspec.structs.replace(wait, place=position, length=length, lock=lock)


def shared_pool_wait(
    home: PartitionStore, id: InvocationId, pool: str, now_ms: int
) -> PoolWait | None:
    """Returns what an invocation waits for in a shared pool. None if it doesn't wait there."""
    member = home.pool_members.get(member_key(path_of(pool)[0], id))
    if member is None or member.is_running:
        return None
    is_new = member.line & 1
    wait = _closed(home, pool, now_ms if is_new else _END_OF_TIME_MS)
    position, length = _queue_position(home, member.queue, member.line, member.position)
    return msgspec.structs.replace(wait, pool=wait.pool or pool, place=position, length=length)


def _known_rule(store: PartitionStore, pool: str) -> PoolWait:
    """Returns what is known of a shared pool without its home: a rule that limits it."""
    matched = find_rule(store.ruleset.rules, pool)
    limit = matched[1].concurrency or 0 if matched is not None else 0
    return PoolWait(0, 0, pool, matched[0] if matched is not None else "", 0, limit)


def _closed(store: PartitionStore, pool: str, now_ms: int) -> PoolWait:
    """Returns the first pool without room on a path, or an empty result."""
    closed = find_closed(pool, store.ruleset.rules, store.pools.get, now_ms)
    if closed is None:
        return PoolWait(0, 0)
    row, rule = (
        store.pools.get(closed.pool.encode()) or Pool(),
        store.ruleset.rules.get(closed.pattern, Rule()),
    )
    return PoolWait(
        0,
        0,
        closed.pool,
        closed.pattern,
        row.usage,
        rule.concurrency or 0,
        next_at_ms=closed.next_at_ms,
        is_held=closed.is_held,
    )


def _queue_position(
    store: PartitionStore, queue: bytes, number: int, position: int
) -> tuple[int, int]:
    """Returns the place of an invocation in a queue, and the queue's length."""
    queue_row = store.pools.get(queue)
    if queue_row is None:
        return 0, 0
    before = 0
    for line in queue_row.lines:
        if line.number < number:
            before += line.count
        elif line.number == number:
            near = range(line.head, min(position, line.head + _POSITIONS_MAX))
            keys = (turn_key(queue, number, each) for each in near)
            gone = sum(store.pool_turns.get(key) is None for key in keys)
            before += position - line.head - gone
    return before + 1, queue_row.waiting
