"""Releases object locks, and removes waiting invocations from their queues."""

from perdure.core.ids import InvocationId
from perdure.core.invariant import invariant
from perdure.engine.apply_context import ApplyContext
from perdure.engine.invocations.admission import start
from perdure.engine.invocations.coalescing import forget_group
from perdure.engine.invocations.pools import leave_queue
from perdure.engine.objects import apply_mutation
from perdure.engine.pools.queue import FREE
from perdure.engine.tables.invocations import (
    HandlerKind,
    Inboxed,
    Invocation,
    Queued,
    Scheduled,
    Spec,
    Status,
)
from perdure.engine.tables.keys import sequence_suffix
from perdure.engine.tables.objects import Lock, WaitingInvocation, WaitingMutation


def release_lock(context: ApplyContext, spec: Spec, holder: InvocationId) -> None:
    """Passes an object's lock to the next waiting invocation, or frees the lock.

    Any state changes that an operator queued ahead of that invocation are applied first.

    If the object is in a scope, the next invocation also needs a slot, so the handover is deferred
    until slots are assigned at the end of the current log record.
    """
    store = context.store
    group = context.object_of(spec)
    lock = store.locks.get(group)
    invariant(
        lock is not None and lock.holder == holder, "only the holder releases a lock", lock=lock
    )
    assert lock is not None
    if spec.flow is not None and spec.flow.scope:  # the next invocation also needs a slot
        store.locks.put(group, Lock(FREE, context.now_ms, lock.head, lock.tail))
        context.pool_tree().freed_locks.append(group)
        return
    head = lock.head
    while head < lock.tail:
        waiting = store.inbox.get(group, sequence_suffix(head))
        head += 1
        if waiting is None:
            continue  # cancelled or killed while it was waiting
        store.inbox.delete(group, sequence_suffix(head - 1))
        if isinstance(waiting, WaitingMutation):
            apply_mutation(context, group, waiting)
            continue
        assert isinstance(waiting, WaitingInvocation)
        row = store.invocations.get(waiting.id)
        invariant(isinstance(row, Inboxed), "inboxes hold inboxed invocations", id=waiting.id)
        assert isinstance(row, Inboxed)
        store.locks.put(group, Lock(waiting.id, context.now_ms, head, lock.tail))
        start(context, waiting.id, row.spec, row.has_attachers, Status.INBOXED)
        return
    store.locks.delete(group)


def withdraw(context: ApplyContext, target: InvocationId, row: Invocation) -> None:
    """Removes a waiting invocation from its queue, or deletes its start or retry timer.

    This affects only scheduled, pending and queued invocations.
    """
    match row:
        case Scheduled():
            context.store.timers.delete(context.store.timers.start_key(target, row.spec))
            if row.group:
                forget_group(context, target, row)
        case Inboxed():
            _leave_inbox(context, target, row)
        case Queued():
            leave_queue(context, target, row)
        case _:
            pass


def _leave_inbox(context: ApplyContext, target: InvocationId, row: Inboxed) -> None:
    """Removes a pending invocation from its inbox or pool queue, and releases its lock, if any."""
    spec, store = row.spec, context.store
    # An invocation that is waiting for a shared pool already holds its lock.
    has_lock = (
        spec.flow is not None
        and spec.target.kind == HandlerKind.EXCLUSIVE
        and store.pool_tickets.get(target) is not None
    )
    if spec.flow is None or not leave_queue(context, target, row):
        store.inbox.delete(context.object_of(spec), sequence_suffix(row.sequence))
    if has_lock:
        release_lock(context, spec, target)
