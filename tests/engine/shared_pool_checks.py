"""What holds for shared pools once all messages have arrived, by a search through all tables."""

from collections import Counter

from tests.engine.engine_harness import EngineHarness

from perdure.core.ids import INVOCATION_ID_BYTES, InvocationId, partition_of
from perdure.engine.pools.rules import limit_of
from perdure.engine.tables.invocations import Inboxed, Invoked, Queued
from perdure.engine.tables.pools import (
    home_key,
    is_permit_queue,
    is_pool,
    is_shared,
    member_key,
    path_of,
)


def usage_of(harness: EngineHarness) -> Counter[bytes]:
    """Returns how many invocations run or hold a place in each shared pool."""
    usage: Counter[bytes] = Counter()
    for partition in harness.partitions:
        for _, row in partition.store.invocations.scan(b"", 10_000):
            if isinstance(row, Invoked) and row.spec.flow is not None:
                for pool in row.spec.flow.pools:
                    usage.update(path_of(pool))
    return usage


def check_shared_pools(harness: EngineHarness) -> None:
    """Checks that both sides agree, and that nothing waits although there is room."""
    usage: Counter[bytes] = Counter()
    waiting: Counter[bytes] = Counter()
    members: dict[tuple[int, bytes], tuple[int, bool]] = {}
    for partition in harness.partitions:
        store = partition.store
        for key, row in store.invocations.scan(b"", 10_000):
            id, flow = InvocationId(key), row.spec.flow
            ticket = store.pool_tickets.get(id)
            if flow is None or not flow.pools or ticket is None:
                assert ticket is None
                is_running = isinstance(row, Invoked) and not store.released_slots.get(id)
                assert not is_running or flow is None or not flow.pools
                continue
            assert isinstance(row, Invoked | Inboxed | Queued)
            pools = ticket.pools(flow)
            assert sorted(pools) == sorted(flow.pools)
            assert isinstance(row, Invoked) == (ticket.granted == len(pools))
            for number, pool in enumerate(pools[: ticket.granted + 1]):
                has_place = number < ticket.granted
                (usage if has_place else waiting).update(path_of(pool))
                home = partition_of(home_key(pool), harness.partition_count)
                members[home, member_key(path_of(pool)[0], id)] = (ticket.number, has_place)
    known, found = {}, {}
    for partition in harness.partitions:
        store = partition.store
        for key, pool_row in store.pools.scan(b"", 10_000):
            if is_pool(key) and is_shared(key) and (pool_row.usage or pool_row.waiting):
                found[key] = (pool_row.usage, pool_row.waiting)
        for key, member in store.pool_members.scan(b"", 10_000):
            if is_permit_queue(member.queue):
                id = InvocationId(key[-INVOCATION_ID_BYTES:])
                assert isinstance(harness.partition_for(id).store.invocations.get(id), Invoked)
                if is_shared(key):
                    waiting.update(path_of(member.queue.decode().partition("//")[0]))
                continue
            known[partition.number, key] = (member.ticket, member.is_running)
            if not member.is_running:
                names = path_of(member.queue.decode().partition("//")[0])
                limits = [(limit_of(store.ruleset, name), usage[name]) for name in names]
                has_room = all(limit is None or count < limit for limit, count in limits)
                rows = filter(None, map(store.pools.get, names))
                waits_for_time = any(row.arrival_us or row.held_until_ms for row in rows)
                assert not has_room or waits_for_time, "waits although there is room"
    counted = {key: (usage[key], waiting[key]) for key in {*usage, *waiting}}
    assert found == counted, (found, counted, known, members)
    assert known == members
