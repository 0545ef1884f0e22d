"""Rows of ``sys_rules``, ``sys_user_limits`` and ``sys_scheduler``.

Queues normally belong to a scope. A virtual object outside any scope has an inbox instead, where
invocations wait for its lock, and that inbox is also presented as a queue. Empty queues aren't
listed.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple, TypeVar

import msgspec

from perdure.admin.sql.key_ranges import Range, ScanRequirements, whole_tables
from perdure.admin.sql.read_view import ReadView
from perdure.core.hashing import key_partition_key
from perdure.core.ids import InvocationId, format_invocation_id, format_queue_id
from perdure.core.limits import QUERY_SCAN_ROWS
from perdure.engine.pools.rules import find_rule
from perdure.engine.pools.saturation import ClosedPool, find_closed
from perdure.engine.tables.invocations import split_filed_service
from perdure.engine.tables.keys import sequence_suffix, split_object_group
from perdure.engine.tables.objects import Lock, ObjectNames, Waiting, WaitingInvocation
from perdure.engine.tables.pools import (
    Pool,
    is_pool,
    is_queue,
    lock_of_queue,
    pool_of_queue,
    turn_key,
)
from perdure.engine.tables.ruleset import Rule
from perdure.engine.tables.table_rows import TableId

T = TypeVar("T")
Column = Callable[[Any], Any]

_POOL = msgspec.msgpack.Decoder(Pool).decode
_TURN = msgspec.msgpack.Decoder(bytes).decode
_LOCK = msgspec.msgpack.Decoder(Lock).decode
_WAITING = msgspec.msgpack.Decoder(Waiting).decode
_NAMES = msgspec.msgpack.Decoder(ObjectNames).decode
_LEVELS = ("Scope", "Level1", "Level2")
_INBOX_POSITIONS_MAX = 64  # How far to search an inbox for its first invocation.


class Limit(NamedTuple):
    """A row of ``sys_user_limits``, which describes one scope or limit key.

    It holds the current usage, and the rule that sets the limit, if there is one.
    """

    parts: list[str]
    usage: int
    # The number of queues blocked by this pool, rather than by a parent or child.
    queues: int
    rule: tuple[str, Rule] | None


class Queue(NamedTuple):
    """A non-empty queue in a scope, or the inbox of an unscoped object."""

    # The queue's storage key.
    name: bytes
    service: str
    # The object key, or None for a plain service.
    key: str | None
    # The scope and limit key are both None for an unscoped object.
    scope: str | None
    limit_key: str | None
    length: int
    head: InvocationId | None
    # The pool whose limit is blocking the queue, or None if the queue is waiting for a lock.
    closed: ClosedPool | None

    @property
    def partition_key(self) -> int:
        return key_partition_key(self.scope if self.scope is not None else self.key or "")

    @property
    def id(self) -> str:
        return format_queue_id(self.partition_key, self.name)


# --- Rules and limits -----------------------------------------------------------------------------


def rules(view: ReadView, need: ScanRequirements, ranges: list[Range]) -> Iterator[list[Any]]:
    """Yields all limit rules as a single batch of sorted ``(pattern, rule)`` pairs."""
    yield sorted(view.rules.items())


def pool_ranges(need: ScanRequirements, count: int) -> list[Range]:
    """Returns ranges that cover the ``pools`` table."""
    return whole_tables(TableId.POOLS, range(count))


def limits(view: ReadView, need: ScanRequirements, ranges: list[Range]) -> Iterator[list[Limit]]:
    """Yields batches of ``Limit`` rows for the scopes and limit keys that are in use."""
    for key_range in ranges:
        pools = _pools(view, key_range)
        queues: Counter[str] = Counter()
        for key, row in pools.items():
            if is_queue(key) and not row.is_parked:
                closed = _closed(view, pools, pool_of_queue(key).decode())
                queues.update([] if closed is None else [closed.pool])
        limit_rows = [
            Limit(
                key.decode().split("/"),
                row.usage,
                queues[key.decode()],
                find_rule(view.rules, key.decode()),
            )
            for key, row in pools.items()
            # Skip idle pools, whose rows only hold rate-limiter state.
            if is_pool(key) and (row.usage or row.waiting)
        ]
        yield from _batches(limit_rows)


# --- Queues ---------------------------------------------------------------------------------------


def queue_ranges(need: ScanRequirements, count: int) -> list[Range]:
    """Returns ranges that cover the tables in which queues are stored."""
    return pool_ranges(need, count) + whole_tables(TableId.LOCKS, range(count))


def queues(view: ReadView, need: ScanRequirements, ranges: list[Range]) -> Iterator[list[Queue]]:
    """Yields batches of non-empty queues."""
    for key_range in ranges:
        if key_range.lower[0] == TableId.POOLS:
            pools = _pools(view, key_range)
            rows = (_queue(view, key_range.partition, pools, key) for key in pools if is_queue(key))
            yield from _batches(list(rows))
            continue
        for batch in view.scan([key_range]):
            rows_of_locks = (_inbox(view, key_range.partition, raw.key, raw.value) for raw in batch)
            yield [row for row in rows_of_locks if row is not None]


def _queue(view: ReadView, partition: int, pools: Mapping[bytes, Pool], key: bytes) -> Queue:
    row, pool = pools[key], pool_of_queue(key).decode()
    line = row.lines[0]
    raw = view.get(partition, TableId.POOL_TURNS, turn_key(key, line.number, line.head))
    head = InvocationId(_TURN(raw)) if raw is not None else None
    scope, _, limit_key = pool.partition("/")
    group = lock_of_queue(key)
    if group is None:
        service, object_key = key.partition(b"//")[2].decode().partition("/")[0], None
    else:
        filed, object_key = names_of(view, partition, group)
        service = split_filed_service(filed)[0]
    closed = None if row.is_parked else _closed(view, pools, pool)
    return Queue(key, service, object_key, scope, limit_key, row.waiting, head, closed)


def _closed(view: ReadView, pools: Mapping[bytes, Pool], pool: str) -> ClosedPool | None:
    return find_closed(pool, view.rules, pools.get, view.opened_at_ms)


def _inbox(view: ReadView, partition: int, group: bytes, value: bytes) -> Queue | None:
    lock = _LOCK(value)
    if lock.head == lock.tail:
        return None
    filed, key = names_of(view, partition, group)
    service, scope = split_filed_service(filed)
    if scope is not None:  # Already listed among the scope's queues.
        return None
    head = None
    for position in range(lock.head, min(lock.tail, lock.head + _INBOX_POSITIONS_MAX)):
        raw = view.get(partition, TableId.INBOX, group + sequence_suffix(position))
        waiting = _WAITING(raw) if raw is not None else None
        if isinstance(waiting, WaitingInvocation):
            head = waiting.id
            break
    return Queue(group, service, key, None, None, lock.tail - lock.head, head, None)


def names_of(view: ReadView, partition: int, group: bytes) -> tuple[str, str]:
    """Returns the service name and key of the object stored under the table key prefix ``group``.

    For a scoped object, the service name includes the scope. Both strings are empty if the names
    can't be found.
    """
    names = split_object_group(group)
    if names is not None:
        return names
    raw = view.get(partition, TableId.NAMES, group)
    if raw is None:
        return "", ""
    decoded = _NAMES(raw)
    return decoded.service, decoded.key


def _pools(view: ReadView, range_: Range) -> dict[bytes, Pool]:
    return {raw.key: _POOL(raw.value) for batch in view.scan([range_]) for raw in batch}


def _batches(rows: list[T]) -> Iterator[list[T]]:
    for start in range(0, len(rows), QUERY_SCAN_ROWS):
        yield rows[start : start + QUERY_SCAN_ROWS]


# --- Columns --------------------------------------------------------------------------------------


def _limit(row: Limit) -> int | None:
    return row.rule[1].concurrency if row.rule is not None else None


def _available(row: Limit) -> int | None:
    limit = _limit(row)
    return None if limit is None else max(limit - row.usage, 0)


def _part(number: int) -> Column:
    return lambda row: row.parts[number] if number < len(row.parts) else None


def _blocked_on(queue: Queue) -> str:
    if queue.closed is None:
        return "lock"
    return "limit-key-rate" if queue.closed.next_at_ms else "limit-key-concurrency"


def _blocked_json(queue: Queue) -> str:
    closed = queue.closed
    if closed is None:
        return _json(resource="lock", scope=queue.scope, lock_name=_lock_name(queue))
    level = _LEVELS[closed.pool.count("/")].lower()
    return _json(
        resource=_blocked_on(queue),
        scope=queue.scope,
        limit_key=queue.limit_key,
        blocked_level=level,
        blocked_rule=closed.pattern,
    )


def _json(**fields: str | None) -> str:
    return msgspec.json.encode(fields).decode()


def _lock_name(queue: Queue) -> str | None:
    return None if queue.key is None else f"{queue.service}/{queue.key}"


RULES: dict[str, Column] = {
    "pattern": lambda row: row[0],
    "concurrency": lambda row: row[1].concurrency,
    "description": lambda row: row[1].description,
    "disabled": lambda row: row[1].disabled,
    "version": lambda row: row[1].version,
    "last_modified": lambda row: row[1].modified_at_ms,
}
LIMITS: dict[str, Column] = {
    "partition_key": lambda row: key_partition_key(row.parts[0]),
    "scope": _part(0),
    "l1": _part(1),
    "l2": _part(2),
    "level": lambda row: _LEVELS[len(row.parts) - 1],
    "usage": lambda row: row.usage,
    "concurrency_limit": _limit,
    "rule_pattern": lambda row: row.rule[0] if row.rule is not None else None,
    "available": _available,
    "num_waiters": lambda row: row.queues,
}
SCHEDULER: dict[str, Column] = {
    "partition_key": lambda queue: queue.partition_key,
    "id": lambda queue: queue.id,
    "num_inbox": lambda queue: queue.length,
    "status": lambda queue: "blocked",
    "scheduled_at": lambda queue: (queue.closed.next_at_ms or None) if queue.closed else None,
    "head_entry_id": lambda queue: None if queue.head is None else format_invocation_id(queue.head),
    "blocked_on": _blocked_on,
    "blocked_on_json": _blocked_json,
}
QUEUES: dict[str, Column] = {
    "partition_key": lambda queue: queue.partition_key,
    "id": lambda queue: queue.id,
    "is_active": lambda queue: True,
    "queue_is_paused": lambda queue: False,
    "service_name": lambda queue: queue.service,
    "scope": lambda queue: queue.scope,
    "limit_key": lambda queue: queue.limit_key or None,
    "lock_name": _lock_name,
    "num_inbox": lambda queue: queue.length,
}
