"""Moves unfinished invocations to the shared pools that their handlers now have.

The leader works out the new pools, because the registry isn't part of the log. See
``node/registry/current_pools.py``.
"""

from msgspec.structs import replace

from perdure.core.ids import InvocationId
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.effects import SwitchPools
from perdure.engine.commands.pool_commands import ChangePools, PoolChange
from perdure.engine.invocations.admission import start
from perdure.engine.invocations.journal_writer import (
    enter_shared_pools,
    start_session,
    update_indexes,
)
from perdure.engine.pools.late_starts import is_unstarted
from perdure.engine.pools.shared_pools import confirm_call
from perdure.engine.tables.invocations import (
    Completed,
    FlowControl,
    Inboxed,
    Invoked,
    Progress,
    Queued,
    Spec,
    Status,
    make_flow,
)
from perdure.engine.tables.timers import POOLS_DIGEST


def change_pools(context: ApplyContext, command: ChangePools) -> None:
    """Gives a batch of waiting invocations their new pools, and records the scan's progress."""
    for change in command.changes:
        _change(context, change)
    if command.digest:
        context.store.sequences.put(POOLS_DIGEST, command.digest)
    else:
        context.store.sequences.delete(POOLS_DIGEST)


def switch_pools(
    context: ApplyContext, target: InvocationId, spec: Spec, progress: Progress, effect: SwitchPools
) -> None:
    """Queues an invocation in its new pools instead of starting its next attempt."""
    store = context.store
    # The attempt counts towards the new rate limits unless it merely resumes the invocation.
    needs_start = progress.cancellation is None and bool(
        effect.failures
        or store.released_slots.get(target)
        or is_unstarted(Invoked(spec, progress, 0))
    )
    if spec.flow is not None:
        context.leave_pools(target, spec.flow)
    update_indexes(store, target, spec, Status.INVOKED, Status.QUEUED)
    row = Invoked(_with_pools(spec, effect.pools, effect.priority), progress, context.lsn)
    counters = (effect.retries, effect.failures)
    start_session(context, target, row, Status.QUEUED, counters, needs_start)


def _change(context: ApplyContext, change: PoolChange) -> None:
    store, id = context.store, change.id
    row = store.invocations.get(id)
    # An attempt that is running still uses its old pools, for example to retry a step.
    if row is None or isinstance(row, Invoked | Completed):
        return
    if row.spec.accepted_lsn != change.accepted_lsn:
        return
    spec, ticket = _with_pools(row.spec, change.pools, change.priority), store.pool_tickets.get(id)
    if ticket is None:
        store.invocations.put(id, replace(row, spec=spec))
        return
    # The invocation keeps its lock and the slots in its scope, so an object's calls stay in order.
    assert row.spec.flow is not None
    context.leave_shared_pools(id, row.spec.flow)
    if ticket.may_reject:  # The old pool's answer will be ignored, and the new one can't reject.
        confirm_call(context, id, spec)
    if isinstance(row, Inboxed):
        start(context, id, spec, row.has_attachers, Status.INBOXED)
    else:
        assert isinstance(row, Queued)
        running, counters = Invoked(spec, row.progress, context.lsn), (row.retries, row.failures)
        enter_shared_pools(context, id, running, Status.QUEUED, counters, row.needs_start)


def _with_pools(spec: Spec, pools: tuple[str, ...], priority: int) -> Spec:
    # The flow remains even if it is empty, because a ``Queued`` row must have one.
    old = spec.flow or FlowControl("")
    if old.scope:  # The priority identifies the invocation's line in its scope's queue.
        priority = old.priority
    return replace(spec, flow=make_flow(old.scope, old.limit_key, priority, pools))
