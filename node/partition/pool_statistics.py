"""Per-pool metrics on running and waiting invocations.

A pool is measured only if a rule names it exactly, without a ``*`` wildcard.
"""

from collections.abc import Sequence

import msgspec

from perdure.core.hashing import key_partition_key
from perdure.core.ids import InvocationId, partition_of
from perdure.engine.pools.rules import limit_of
from perdure.engine.tables.invocations import modified_at_ms
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.pools import (
    Pool,
    is_permit_queue,
    is_queue,
    is_shared,
    member_key,
    permit_key,
    root_of,
    turn_key,
)
from perdure.node.partition.gateway import LocalPartition

# Maximum number of scopes and limit keys that are reported in metrics.
POOLS_MEASURED_MAX = 200


# Maximum number of rows to scan when looking for a pool's longest-waiting invocation.
_ROWS_MAX = 200


class PoolStatistics(msgspec.Struct, frozen=True):
    """A pool's concurrency limit and current load."""

    pool: str
    limit: int | None
    running: int
    waiting: int
    # How long the oldest queued invocation has been waiting.
    waited_ms: int


def read_pools(partitions: Sequence[LocalPartition], now_ms: int) -> tuple[PoolStatistics, ...]:
    """Returns the current load of each measured pool.

    A pool is measured if a rule names it without a wildcard. Only the first ``POOLS_MEASURED_MAX``
    names in sorted order are considered. A pool is omitted unless this node leads the pool's
    partition.
    """
    if not partitions:
        return ()
    rules = partitions[0].processor.store.ruleset.rules
    named = [pattern for pattern in sorted(rules) if "*" not in pattern][:POOLS_MEASURED_MAX]
    statistics: list[PoolStatistics] = []
    for name in named:
        scope = name.partition("/")[0]
        home = partitions[partition_of(key_partition_key(scope), len(partitions))]
        if home.leader.is_leading:
            store = home.processor.store
            row = store.pools.get(name.encode()) or Pool()
            since_ms = waiting_since_ms(store, name.encode(), now_ms) if row.waiting else now_ms
            limit, waited_ms = (
                limit_of(store.ruleset, name.encode()),
                max(now_ms - since_ms, 0),
            )
            statistics.append(PoolStatistics(name, limit, row.usage, row.waiting, waited_ms))
    return tuple(statistics)


def waiting_since_ms(store: PartitionStore, pool: bytes, now_ms: int) -> int:
    """Returns when the oldest invocation in a pool's queues started waiting."""
    times = [now_ms]
    for key, row in store.pools.scan(pool + b"/", _ROWS_MAX):
        if root_of(key) != root_of(pool) or not key.startswith(pool + b"/"):
            break
        for line in row.lines if is_queue(key) else ():
            value = store.pool_turns.get(turn_key(key, line.number, line.head))
            if value is not None and (is_shared(key) or is_permit_queue(key)):
                key_of = permit_key if is_permit_queue(key) else member_key
                member = store.pool_members.get(key_of(root_of(key), value))
                times += [member.since_ms] if member is not None else []
                continue
            waiting = store.invocations.get(InvocationId(value)) if value is not None else None
            if waiting is not None:
                times.append(modified_at_ms(waiting))
    return min(times)
