"""Applies rate limits to new invocations that have had to wait for a worker.

A pool charges its rate limit when it admits an invocation. If no worker is free, the admitted
invocations accumulate, and would all start when one is. The invoker therefore asks the pool again
before such a *late start*. The pool answers immediately, because a worker is being kept waiting.
"""

from perdure.core.ids import InvocationId
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.pool_commands import ChargeStart, StartDecision
from perdure.engine.tables.invocations import Invoked
from perdure.engine.tables.pools import home_key, innermost_pools, is_shared, path_of


def is_unstarted(row: Invoked) -> bool:
    """Returns whether nothing has been recorded about an attempt of the invocation's run."""
    progress, prefix = row.progress, row.spec.prefix
    if progress.event_count or progress.steps is not None or progress.has_attempt_history:
        return False
    return progress.command_count == (prefix.command_count if prefix is not None else 1)


def request_start(context: ApplyContext, target: InvocationId, row: Invoked, pool: str) -> None:
    """Asks a pool whether an invocation may start late. Ignored if it isn't in that pool."""
    flow = row.spec.flow
    if flow is None or pool not in innermost_pools(flow):
        return
    request = ChargeStart(target, pool, row.progress.started_at_ms)
    if is_shared(pool.encode()):
        context.send_by_key(home_key(pool), request)
    else:
        charge_start(context, request)


def charge_start(context: ApplyContext, request: ChargeStart) -> None:
    """Allows or refuses a late start. This runs in the partition that stores the pool."""
    tree = context.pool_tree()
    is_allowed = tree.take_late_start(path_of(request.pool), request.admitted_at_ms)
    context.send(request.id, StartDecision(request.id, request.pool, is_allowed))
