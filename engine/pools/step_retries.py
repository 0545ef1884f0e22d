"""Throttles step retries when an invocation's pool is rate-limited or on hold.

Before retrying a step, a worker requests a *permit* from the pool. The invocation already has its
slots, so only a rate limit or a hold can delay the permit.

An invocation has at most one queued request per pool, and duplicates are ignored. The request is
dropped when the invocation leaves the pool.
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
    """Asks a pool for a permit to retry a step. Ignored if the invocation isn't in that pool."""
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
    """Queues a request for a permit to retry a step, ignoring duplicates.

    This runs in the partition that stores the pool. Unless a rate limit or a hold delays it, the
    permit is granted immediately.
    """
    queue = shared_queue(request.pool, request.service + STEPS_SUFFIX)
    key, members = permit_key(root_of(queue), request.id), context.store.pool_members
    if members.get(key) is None:
        line = 2 * request.priority + 1
        position = context.pool_tree().enqueue(queue, line, request.id)
        member = PoolMember(
            0, queue, is_running=False, line=line, position=position, since_ms=context.now_ms
        )
        members.put(key, member)


def grant_permit(context: ApplyContext, queue: bytes, target: InvocationId) -> None:
    """Sends an invocation a permit to retry a step, and deletes the stored request.

    The caller must already have removed the request from ``queue``.
    """
    context.store.pool_members.delete(permit_key(root_of(queue), target))
    context.send(target, GrantPermit(target, pool_of_queue(queue).decode()))
