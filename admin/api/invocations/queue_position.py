"""An endpoint for an invocation's position in a shared pool's queue.

An invocation and its pool may be in different partitions, and only the pool's leader can read the
queue.
"""

import msgspec
from msgspec import UNSET

from perdure.access.permissions import Permission
from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import ONE_PARTITION, by_partition_parameter
from perdure.admin.api.http.json_types import Count, Given, Time, format_time
from perdure.admin.api.http.parameters import parse_time
from perdure.admin.api.http.requests import Request, parse_invocation
from perdure.admin.api.http.table_scan import store_of
from perdure.admin.api.invocations.pool_patterns import resolve_pattern
from perdure.admin.api.invocations.pool_wait import PoolWait, shared_pool_wait
from perdure.core.errors import BadRequest, NotFound, PerdureError, Unprocessable
from perdure.core.ids import InvocationId, format_invocation_id, partition_of
from perdure.engine.tables.pools import home_key
from perdure.node.registry.memberships import is_shared_name

_AT = "/perdure/limits/places"
POOL = parameters.text(
    "pool", "The shared pool that the invocation is waiting for, such as `@openai/acme`."
)
INVOCATION = parameters.text("invocation", "The invocation ID.")
ROUTES = Routes("limits")


class QueuePosition(msgspec.Struct, kw_only=True):
    """An invocation's position in a pool's queue, and the limit that is delaying it.

    - `place` is the position, starting at 1, and `length` is the length of the queue.
    - `pool` is the pool that has no capacity. If several nested pools have none, it is the
      outermost one.
    - `rule`, `running` and `limit` are that pool's rule, current usage and concurrency limit.
    - `is_held` is true if the pool is temporarily on hold.
    - `next_at` is when the hold ends, or otherwise when the rate limit allows the next start.
    """

    place: Count
    length: Count
    pool: str
    rule: str
    running: Count
    limit: Count
    next_at: Given[Time] = UNSET
    is_held: Given[bool] = UNSET


@ROUTES.add(
    "GET",
    _AT,
    permission=Permission.LOOK,
    routing=by_partition_parameter,
    query=(POOL, INVOCATION),
    errors=(400, 404, 422, 503),
)
async def get_place(context: Context, request: Request) -> QueuePosition:
    """Get an invocation's position in a shared pool's queue."""
    pool, named = request.get(POOL) or "", request.get(INVOCATION)
    if not named:
        raise BadRequest(
            "invocation is missing: specify both a pool and the ID of an invocation that is "
            "waiting for it"
        )
    id = parse_invocation(named)
    if not is_shared_name(pool.partition("/")[0]):
        raise Unprocessable(f"pool: {pool!r} is not a shared pool, such as @openai/acme")
    if request.get(ONE_PARTITION) is None:  # other nodes send the stored name
        pool = resolve_pattern(context, pool)
    home = partition_of(home_key(pool), context.gateway.partition_count)
    if request.get(ONE_PARTITION) is None and not context.forwarder.is_local(home):
        return await fetch_queue_position(context, id, pool)
    wait = shared_pool_wait(store_of(context, home), id, pool, context.clock.now_ms())
    if wait is None:
        raise NotFound(f"{format_invocation_id(id)} is not waiting for {pool}")
    return _position_in(wait)


async def fetch_queue_position(context: Context, id: InvocationId, pool: str) -> QueuePosition:
    """Requests an invocation's queue position from the pool's leader.

    Raises:
        PerdureError: The leader didn't respond, or the invocation is no longer queued.
    """
    home = partition_of(home_key(pool), context.gateway.partition_count)
    query = {POOL.name: pool, INVOCATION.name: format_invocation_id(id)}
    part = await context.forwarder.get_part(home, _AT, query, wait_for_leader=False)
    return msgspec.convert(part, QueuePosition)


async def find_pool_wait(context: Context, id: InvocationId, pool: str) -> PoolWait | None:
    """Returns why an invocation is waiting for a remote pool, or None if the query fails."""
    try:
        wait = await fetch_queue_position(context, id, pool)
    except PerdureError:
        return None
    next_at_ms = parse_time(wait.next_at) if wait.next_at is not UNSET else 0
    return PoolWait(
        wait.place,
        wait.length,
        wait.pool,
        wait.rule,
        wait.running,
        wait.limit,
        next_at_ms=next_at_ms,
        is_held=wait.is_held is True,
    )


def _position_in(wait: PoolWait) -> QueuePosition:
    return QueuePosition(
        place=wait.place,
        length=wait.length,
        pool=wait.pool,
        rule=wait.pattern,
        running=wait.usage,
        limit=wait.limit,
        next_at=format_time(wait.next_at_ms) if wait.next_at_ms else UNSET,
        is_held=wait.is_held or UNSET,
    )
