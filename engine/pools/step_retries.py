"""Permits for retries that a worker makes while its invocation keeps running.

The invocation already has its slots, so a permit counts only towards the rate limit, and waits for
holds. An invocation has at most one request in each pool, which is dropped when it leaves the pool.
Repeating a request that is still queued has no effect.
"""

from perdure.core.ids import InvocationId
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.apply_version import RATE_LIMITED_RETRIES
from perdure.engine.commands.pool_commands import AcquirePermit, GrantPermit
from perdure.engine.tables.invocations import Spec
from perdure.engine.tables.pools import (
    STEPS_SUFFIX,
    PoolMember,
    home_key,
    innermost_pools,
    is_shared,
    permit_key,
    pool_of_queue,
    root_of,
    shared_queue,
)


def request_permit(context: ApplyContext, target: InvocationId, spec: Spec, pool: str) -> None:
    """Sends a request to one of the invocation's pools."""
    flow = spec.flow
    if context.store.apply_version < RATE_LIMITED_RETRIES:
        return
    if flow is None or pool not in innermost_pools(flow):
        return
    request = AcquirePermit(target, pool, spec.target.service, flow.priority)
    if is_shared(pool.encode()):
        context.send_by_key(home_key(pool), request)
    else:
        queue_request(context, request)


def queue_request(context: ApplyContext, request: AcquirePermit) -> None:
    """Queues a request at the pool's home. It may be granted at the end of the same record."""
    queue = shared_queue(request.pool, request.service + STEPS_SUFFIX)
    key, members = permit_key(root_of(queue), request.id), context.store.pool_members
    if members.get(key) is None:
        line = 2 * request.priority + 1
        position = context.pool_tree().enqueue(queue, line, request.id)
        members.put(key, PoolMember(0, queue, False, line, position, context.now_ms))


def grant_permit(context: ApplyContext, queue: bytes, target: InvocationId) -> None:
    """Responds to the request that has just left this queue."""
    context.store.pool_members.delete(permit_key(root_of(queue), target))
    context.send(target, GrantPermit(target, pool_of_queue(queue).decode()))
