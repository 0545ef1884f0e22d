"""Queues and starts invocations according to the limits of their pools.

An invocation acquires slots on starting and releases them on stopping. When a log record frees a
slot, waiting invocations start after all of the record's other changes. ``pools/queue.py`` decides
which invocation is next.
"""

from msgspec.structs import replace

from perdure.core.ids import INVOCATION_ID_BYTES, InvocationId
from perdure.core.invariant import invariant
from perdure.core.limits import POOL_STARTS_PER_RECORD_MAX, POOLS_PER_RECORD_MAX
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.actions import CheckBackOff, ScanPools
from perdure.engine.commands.apply_version import (
    FAIR_RETRIES,
    RATE_LIMITED_RESUMES,
    RATE_LIMITED_RETRIES,
)
from perdure.engine.commands.effects import BackOff, RejoinPools
from perdure.engine.commands.pool_commands import RefreshPools
from perdure.engine.invocations.admission import run_first_session, start
from perdure.engine.invocations.journal_writer import (
    enter_shared_pools,
    notification_lookup,
    run_session,
    start_session,
    update_indexes,
)
from perdure.engine.invocations.notifications import CANCEL_SIGNAL
from perdure.engine.objects import apply_mutation
from perdure.engine.pools.queue import FREE, PoolTree
from perdure.engine.pools.queue_choice import find_queue
from perdure.engine.pools.rules import is_rate_limited
from perdure.engine.pools.shared_pools import grant_slot, request_next_slot
from perdure.engine.pools.step_retries import grant_permit
from perdure.engine.tables.invocations import (
    HandlerKind,
    Inboxed,
    Invoked,
    Progress,
    Queued,
    Spec,
    Status,
)
from perdure.engine.tables.keys import sequence_suffix
from perdure.engine.tables.objects import Lock, WaitingMutation, WaitingQueue
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.pools import (
    PoolTicket,
    is_permit_queue,
    is_pool,
    is_shared,
    root_of,
)
from perdure.engine.tables.timers import POOLS_TO_SCAN, TimerKind

_NO_INVOCATION = InvocationId(bytes(INVOCATION_ID_BYTES))


def back_off(
    context: ApplyContext,
    target: InvocationId,
    spec: Spec,
    progress: Progress,
    effect: BackOff,
) -> None:
    """Queues an invocation until its next retry is due, freeing its slots for others."""
    store, retry_at_ms = context.store, effect.retry_at_ms
    needs_start = (
        effect.needs_start
        and store.apply_version >= RATE_LIMITED_RETRIES
        and notification_lookup(store, target, effect.known_entries).signal(CANCEL_SIGNAL) is None
    )
    row = Queued(spec, progress, 0, retry_at_ms, effect.retries, effect.failures, needs_start)
    store.invocations.put(target, row)
    update_indexes(context.store, target, spec, Status.INVOKED, Status.QUEUED)
    context.set_timer(retry_at_ms, TimerKind.RETRY, target, spec)
    if progress.steps is not None:  # A notification may have crossed the failure.
        context.actions.append(CheckBackOff(target))
    assert spec.flow is not None
    context.leave_pools(target, spec.flow)


def rejoin_pools(
    context: ApplyContext, target: InvocationId, spec: Spec, progress: Progress, effect: RejoinPools
) -> None:
    """Queues an invocation again after it has waited for its host, a resume or a worker.

    This counts towards rate limits, or the whole backlog would start in a burst.
    """
    assert spec.flow is not None
    context.leave_pools(target, spec.flow)
    update_indexes(context.store, target, spec, Status.INVOKED, Status.QUEUED)
    needs_start = progress.cancellation is None
    row = Queued(spec, progress, 0, 0, effect.retries, effect.failures, needs_start)
    _join_queue(context, target, row)


def end_retry_delay(context: ApplyContext, target: InvocationId, accepted_lsn: int) -> None:
    """Resumes a queued invocation when its retry timer fires.

    The invocation may still have to wait for a slot. A stale timer is ignored.
    """
    row = context.store.invocations.get(target)
    if isinstance(row, Queued) and row.retry_at_ms and row.spec.accepted_lsn == accepted_lsn:
        _join_queue(context, target, row)


def retry_now(context: ApplyContext, target: InvocationId, row: Queued) -> None:
    """Skips a queued invocation's retry delay, if any.

    The invocation may still have to wait for a slot.
    """
    if row.retry_at_ms:
        _delete_timer(context, target, row)
        _join_queue(context, target, row)


def is_resume_counted(store: PartitionStore, spec: Spec) -> bool:
    """Returns whether an invocation that an operator continues must wait for a rate limit.

    Such an invocation usually retries a step, and operators resume many at a time. Without a rate
    limit, it doesn't queue like a new call, because it would wait for the whole backlog.
    """
    if spec.flow is None or store.apply_version < RATE_LIMITED_RESUMES:
        return False
    return is_rate_limited(store.ruleset, spec.flow)


def resume_cancelled(context: ApplyContext, target: InvocationId, row: Queued) -> None:
    """Lets a cancelled invocation skip its retry delay and rate limits. It still needs a slot."""
    if row.retry_at_ms or row.needs_start:
        leave_queue(context, target, row)
        _join_queue(context, target, replace(row, needs_start=False))


def leave_queue(context: ApplyContext, target: InvocationId, row: Inboxed | Queued) -> bool:
    """Removes an invocation from its pool queue, or cancels its retry timer.

    Any slots acquired so far are released. Returns False if there was nothing to do because the
    invocation is only waiting in an object's inbox.
    """
    flow = row.spec.flow
    assert flow is not None
    if isinstance(row, Queued) and row.retry_at_ms:
        _delete_timer(context, target, row)
    elif flow.pools and context.store.pool_tickets.get(target) is not None:
        context.leave_pools(target, flow)
    elif not flow.scope:
        return False
    else:
        context.pool_tree().dequeue(*find_queue(context.store, target, row), row.sequence)
    return True


def start_waiting(context: ApplyContext, tree: PoolTree) -> None:
    """Starts any waiting invocations that can now run.

    Call this last when applying a log record. Starting an invocation may send messages to the
    current partition. If so, apply those messages and call this function again.
    """
    while tree.freed_locks:
        _pass_lock(context, tree, tree.freed_locks.pop(0))
    while tree.open:
        _start_in(context, tree, next(iter(tree.open)))


def plan_wakeups(context: ApplyContext, tree: PoolTree) -> None:
    """Sets wake-up timers for rate-limited pools."""
    for at_ms in tree.plan_wakeups():
        context.set_shared_timer(at_ms, TimerKind.POOLS_DUE, _NO_INVOCATION, 0)


def take_granted(
    context: ApplyContext, target: InvocationId, row: Inboxed | Queued, ticket: PoolTicket
) -> None:
    """Requests an invocation's next slot in a shared pool, or runs it if it now has them all."""
    if request_next_slot(context, target, row.spec, ticket, is_new=isinstance(row, Inboxed)):
        return
    if isinstance(row, Inboxed):
        run_first_session(context, target, row.spec, row.has_attachers, Status.INBOXED)
    else:
        running = Invoked(row.spec, row.progress, context.lsn)
        run_session(context, target, running, Status.QUEUED, (row.retries, row.failures))


def wake_rate_limited(context: ApplyContext, at_ms: int) -> None:
    """Wakes the rate-limited pools that are due at ``at_ms``.

    If there are too many for one log record, sets another timer for the rest.
    """
    if context.pool_tree().wake_rate_limited(at_ms):
        # More pools are due than one record can process.
        context.set_shared_timer(max(context.now_ms, at_ms), TimerKind.POOLS_DUE, _NO_INVOCATION, 0)


def scan_later(context: ApplyContext) -> None:
    """Asks the leader to scan all pools for invocations that can now start.

    The request is stored until the scan finishes, so that it survives a change of leader.
    """
    context.store.sequences.put(POOLS_TO_SCAN, context.lsn)
    context.actions.append(ScanPools())


def on_rules_changed(context: ApplyContext) -> None:
    """Schedules a scan of all pools, since the new cluster rules may let more invocations start.

    Running invocations are unaffected, even if a limit was lowered.
    """
    if context.store.pools.scan(b"", 1):
        scan_later(context)


def pools_with_waiting(store: PartitionStore, lower: bytes) -> tuple[tuple[bytes, ...], bytes]:
    """Lists one page of the pools that a rule change may affect, starting at the key ``lower``.

    Returns the pool keys for a ``RefreshPools`` command, and the key at which the next page starts,
    or ``b""`` if this is the last page.
    """
    rows = store.pools.scan(lower, POOLS_PER_RECORD_MAX)
    pools = tuple(key for key, row in rows if (row.waiting or row.arrival_us) and is_pool(key))
    return pools, rows[-1][0] + b"\0" if len(rows) == POOLS_PER_RECORD_MAX else b""


def refresh_pools(context: ApplyContext, command: RefreshPools) -> None:
    """Re-evaluates a batch of pools against the current cluster rules.

    The last batch of a scan clears the request that ``scan_later`` stored, unless another scan has
    been requested in the meantime.
    """
    store, tree = context.store, context.pool_tree()
    for pool in command.pools:
        tree.on_rule_changed(pool)
    # Keep the marker if another scan has been requested since this one started.
    if command.done_lsn and (store.sequences.get(POOLS_TO_SCAN) or 0) <= command.done_lsn:
        store.sequences.delete(POOLS_TO_SCAN)


def _start_in(context: ApplyContext, tree: PoolTree, root: bytes) -> None:
    """Starts waiting invocations until a pool's limits are reached.

    ``root`` is a top-level pool, and its subpools are included. One log record can start at most
    ``POOL_STARTS_PER_RECORD_MAX`` invocations. The rest are left for later records to start.
    """
    while tree.starts < POOL_STARTS_PER_RECORD_MAX:
        taken = tree.take_next(root)
        if taken is None:
            tree.open.pop(root, None)
            return
        tree.starts += 1
        queue, target = taken
        if is_permit_queue(queue):
            grant_permit(context, queue, target)
            continue
        if is_shared(root):
            grant_slot(context, root, target)
            continue
        row = context.store.invocations.get(target)
        if isinstance(row, Inboxed):
            if row.spec.target.kind == HandlerKind.EXCLUSIVE:
                context.take_lock(row.spec, target)
            start(context, target, row.spec, row.has_attachers, Status.INBOXED)
            continue
        invariant(isinstance(row, Queued), "queues hold waiting invocations", id=target)
        assert isinstance(row, Queued)
        running = Invoked(row.spec, row.progress, context.lsn)
        counters = (row.retries, row.failures)
        enter_shared_pools(context, target, running, Status.QUEUED, counters, row.needs_start)
    # This record has reached its limit of starts, so later records start the remainder.
    scan_later(context)
    tree.open.clear()


def _pass_lock(context: ApplyContext, tree: PoolTree, group: bytes) -> None:
    """Passes a released object lock to the next invocation that can start.

    If state changes are queued ahead of the invocation, they are applied first.
    """
    store = context.store
    while (lock := store.locks.get(group)) is not None and lock.holder == FREE:
        if lock.head == lock.tail:
            store.locks.delete(group)
            break
        waiting = store.inbox.get(group, sequence_suffix(lock.head))
        store.inbox.delete(group, sequence_suffix(lock.head))
        store.locks.put(group, Lock(FREE, lock.acquired_at_ms, lock.head + 1, lock.tail))
        if isinstance(waiting, WaitingMutation):
            apply_mutation(context, group, waiting)
        elif isinstance(waiting, WaitingQueue):
            tree.unpark(waiting.key)
            _start_in(context, tree, root_of(waiting.key))


def _join_queue(context: ApplyContext, target: InvocationId, row: Queued) -> None:
    running = Invoked(row.spec, row.progress, context.lsn)
    assert row.spec.flow is not None
    store = context.store
    needs_start = row.needs_start and (
        store.apply_version >= FAIR_RETRIES or is_rate_limited(store.ruleset, row.spec.flow)
    )
    start_session(context, target, running, Status.QUEUED, (row.retries, row.failures), needs_start)


def _delete_timer(context: ApplyContext, target: InvocationId, row: Queued) -> None:
    timers = context.store.timers
    timers.delete(timers.key_of(row.retry_at_ms, TimerKind.RETRY, target, row.spec))
