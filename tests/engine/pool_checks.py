"""What holds for pools after every record, by a search through all invocations."""

from collections import Counter

from tests.engine.engine_harness import Partition

from perdure.core.ids import InvocationId
from perdure.engine.pools.rates import next_start_ms
from perdure.engine.pools.rules import limit_of, rule_of
from perdure.engine.tables.invocations import (
    HandlerKind,
    Inboxed,
    Invocation,
    Invoked,
    Queued,
    Scheduled,
    object_of,
)
from perdure.engine.tables.memtable import Group
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.pools import Pool, is_pool, pools_of
from perdure.engine.tables.timers import POOLS_TO_SCAN


def check_pools(store: PartitionStore) -> dict[bytes, int]:
    """Checks usage, waiting invocations, and that nothing waits although there is room.

    Returns the usage of each pool.
    """
    rows = store.invocations.scan(b"", 10_000)
    usage: Counter[bytes] = Counter()
    waiting: Counter[bytes] = Counter()
    for key, row in rows:
        if row.spec.flow is not None and not store.released_slots.get(key):
            counter = usage if isinstance(row, Invoked) else waiting if _waits(row) else None
            if counter is not None:
                counter.update(pools_of(row.spec.flow))
    pools = {key: row for key, row in store.pools.scan(b"", 10_000) if is_pool(key)}
    known = {key: (row.usage, row.waiting) for key, row in pools.items() if not _is_idle(row)}
    assert known == {key: (usage[key], waiting[key]) for key in {*usage, *waiting}}
    if not store.sequences.get(POOLS_TO_SCAN):
        idle = [InvocationId(key) for key, row in rows if _waits(row) and _could_run(store, row)]
        assert not idle, f"wait although there is room: {idle}"
    return dict(usage)


def _is_idle(row: Pool) -> bool:
    """Returns whether only the rate of a pool is remembered, until its time."""
    return not row.usage and not row.waiting and row.look_at_ms > 0


def _waits(row: Invocation) -> bool:
    if row.spec.flow is None:
        return False
    return isinstance(row, Inboxed) or (isinstance(row, Queued) and not row.retry_at_ms)


def _could_run(store: PartitionStore, row: Invocation) -> bool:
    assert row.spec.flow is not None
    is_new_exclusive = isinstance(row, Inboxed) and row.spec.target.kind == HandlerKind.EXCLUSIVE
    if is_new_exclusive and store.locks.get(object_of(row.spec)) is not None:
        return False
    for pool in pools_of(row.spec.flow):
        found, pool_row = rule_of(store.ruleset, pool), store.pools.get(pool) or Pool()
        if found is None:
            continue
        limit, has_rate = found[1].concurrency, found[1].rate is not None
        if limit is not None and pool_row.usage >= limit:
            return False
        is_new = isinstance(row, Inboxed)
        if is_new and has_rate and store.time_ms < next_start_ms(pool_row.arrival_us, found[1]):
            assert pool_row.look_at_ms, "a pool has no time at which its rate allows more"
            return False
    return True


def check_rates(store: PartitionStore) -> None:
    """Checks the times of all first starts. The rules must be those of the beginning."""
    starts: dict[bytes, list[int]] = {}
    for _, row in store.invocations.scan(b"", 10_000):
        if row.spec.flow is not None and not isinstance(row, Inboxed | Scheduled):
            for pool in pools_of(row.spec.flow):
                starts.setdefault(pool, []).append(row.progress.started_at_ms)
    for pool, times in starts.items():
        found = rule_of(store.ruleset, pool)
        if found is not None and found[1].rate is not None:
            count, period_ms = found[1].rate
            times.sort()
            for first, next_one in zip(times, times[found[1].burst :], strict=False):
                assert next_one - first >= period_ms // count, (pool, times)


class LimitWitness:
    """Checks after each record that nothing has started in a full pool."""

    def __init__(self, partition: Partition) -> None:
        self._store = partition.store
        self._usage: dict[bytes, int] = {}

    def check(self) -> None:
        usage = check_pools(self._store)
        for pool, count in usage.items():
            limit = limit_of(self._store.ruleset, pool)
            if limit is not None:
                assert count <= max(limit, self._usage.get(pool, 0)), (pool, count, limit)
        self._usage = usage


def copy_group(group: Group) -> Group:
    copy = Group()
    copy.cleared, copy.rows = group.cleared, dict(group.rows)
    return copy
