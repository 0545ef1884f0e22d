"""Finds the handlers and pools on this node whose calls are waiting for a slot."""

from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial

from perdure.admin.api.http.context import Context
from perdure.admin.api.progress.slot_holders import SlotHolders, SlotKey, collect_holders
from perdure.admin.problems.stalls import Queue
from perdure.core.ids import partition_of
from perdure.engine.pools.rules import limit_of
from perdure.engine.tables.invoked_index import split_queue
from perdure.engine.tables.pools import home_key
from perdure.engine.tables.ruleset import find_pause
from perdure.node.partition.pool_statistics import waiting_since_ms
from perdure.node.workers.connections import WorkerInfo
from perdure.proto.worker_slots import WorkerStatus


async def find_slot_queues(context: Context, grace_ms: int) -> list[Queue]:
    """Returns the queues for slots. An idle node doesn't query the other nodes."""
    led = [local for local in context.runtime.partitions if local.leader.is_leading]
    now_ms, due_at_ms = context.clock.now_ms(), dict[str, int]()
    for source in (each for local in led for each in (local.leader.invoker, local.leader.timers)):
        for queue, waited_ms in source.longest_waits():
            handler = split_queue(queue)[0]
            due_at_ms[handler] = min(due_at_ms.get(handler, now_ms), now_ms - waited_ms)
    if not due_at_ms and not any(local.processor.store.pools.scan(b"", 1) for local in led):
        return []
    holders = await collect_holders(context)
    find_limit = cache(partial(_find_full_limit, context.workers.statuses()))
    queues: list[Queue] = []
    for handler, since_ms in due_at_ms.items():
        if find_pause(context.rule_store.ruleset.pauses, handler):
            continue  # Its calls aren't due, and the pause has its own warning.
        if rivals := _find_rivals(context, handler, holders, find_limit):
            own = holders.get(("handler", handler), rivals)
            moved_at_ms = max(since_ms, rivals.active_at_ms, own.active_at_ms)
            queues.append(Queue("slots", handler, rivals.examples, moved_at_ms, grace_ms))
    return [*queues, *_pool_queues(context, holders, grace_ms)]


def _find_rivals(
    context: Context,
    handler: str,
    holders: Mapping[SlotKey, SlotHolders],
    find_limit: Callable[[str, str], SlotKey | None],
) -> SlotHolders | None:
    """Returns the invocations that hold the slots for which a handler is waiting.

    Workers report whether a handler's, a service's or their overall limit is reached. For other
    limits, such as the number of threads, the most closely related invocations are taken to be the
    holders.
    """
    service, _, name = handler.partition("/")
    route = context.registry.catalogue.latest(service, name)
    deployment = route.deployment_id if route is not None else ""
    if limit := find_limit(deployment, handler):
        return holders.get(limit)
    return (
        holders.get(("handler", handler))
        or holders.get(("service", service))
        or holders.get(("deployment", deployment))
    )


def _find_full_limit(
    statuses: list[tuple[WorkerInfo, WorkerStatus]], deployment: str, handler: str
) -> SlotKey | None:
    workers = [
        each
        for worker, each in statuses
        if not each.is_draining and worker.deployment == deployment
    ]
    if any(handler in each.services for each in workers):
        return "handler", handler
    service = handler.partition("/")[0]
    limits = [each.services[service] for each in workers if service in each.services]
    if limits and all(each.running_steps >= each.concurrency for each in limits):
        return "service", service
    if any(each.concurrency and each.running_steps >= each.concurrency for each in workers):
        return "deployment", deployment
    return None


def _pool_queues(
    context: Context, holders: Mapping[SlotKey, SlotHolders], grace_ms: int
) -> Iterator[Queue]:
    partitions, now_ms = context.runtime.partitions, context.clock.now_ms()
    for pool in (each for each in holders.values() if each.kind == "pool"):
        home = partitions[partition_of(home_key(pool.name), len(partitions))]
        if not home.leader.is_leading:
            continue
        store, key = home.processor.store, pool.name.encode()
        row, limit = store.pools.get(key), limit_of(store.ruleset, key)
        # A holder without a session is starting, or is waiting in another queue.
        if row is not None and row.waiting and limit and limit <= row.usage <= pool.count:
            since_ms = max(pool.active_at_ms, waiting_since_ms(store, key, now_ms))
            yield Queue("pool", pool.name, pool.examples, since_ms, grace_ms)
