"""Shared pools: semaphores that limit invocations across all partitions.

Each pool is stored in one partition, its *home*. Invocations acquire and release slots by sending
messages to that partition::

    invocation's partition                              pool's home
    wants to run             ── AcquireSlot(ticket) ─→  grants a slot, or queues the request
    runs, or asks next pool  ←─ SlotDecision(ticket) ─  slot granted
    ends, suspends, …        ── ReleaseSlot(ticket) ─→  grants the slot to the next request

A numbered *ticket* tracks an invocation's requests, and a response is valid only if it carries the
current ticket's number. Every request is followed by exactly one ``ReleaseSlot``, even if no
response has arrived. Messages are delivered exactly once and in order, so a crash can't leak a
slot.
"""

from msgspec.structs import replace

from perdure.core.ids import InvocationId
from perdure.core.limits import OUTBOX_ERA_COUNT
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.actions import CallDecided
from perdure.engine.commands.apply_version import ACCOUNTED_CALLS
from perdure.engine.commands.effects import HoldBack
from perdure.engine.commands.pool_commands import AcquireSlot, HoldPool, ReleaseSlot, SlotDecision
from perdure.engine.invocations.workflow_uses import begin_if_pending
from perdure.engine.pools.queue_choice import has_retry_queue
from perdure.engine.pools.rules import rule_of
from perdure.engine.tables.invocations import Queued, SourceKind, Spec, continued_at_ms
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.pools import (
    RETRIES_SUFFIX,
    PoolMember,
    PoolTicket,
    home_key,
    member_key,
    path_of,
    pool_of_queue,
    shared_queue,
)
from perdure.engine.tables.rule_table import RuleTable
from perdure.engine.tables.ruleset import RANK_DEFAULT
from perdure.engine.tables.timers import POOL_TICKET_COUNTER

# --- On the side of the invocation ----------------------------------------------------------------


def request_first_slot(
    context: ApplyContext, target: InvocationId, spec: Spec, is_new: bool
) -> None:
    """Starts acquiring the slots that an invocation needs in shared pools, one pool at a time.

    ``is_new`` is true if the invocation hasn't started yet.
    """
    store, flow = context.store, spec.flow
    assert flow is not None
    order = entry_order(store.ruleset, flow.pools)
    # Only a client's call can be rejected, and only if the current record is the one accepting it.
    is_accepting = is_new and spec.accepted_lsn == context.lsn and not continued_at_ms(spec)
    is_request = is_accepting and spec.source.kind == SourceKind.INGRESS
    may_reject = is_request and any(
        (matched := rule_of(store.ruleset, pool)) is not None and matched[1].queue is not None
        for name in flow.pools
        for pool in path_of(name)
    )
    ticket = PoolTicket(
        new_number(store), 0, context.now_ms, may_reject, order if order != flow.pools else ()
    )
    request_slot(context, target, spec, ticket, is_new)


def request_next_slot(
    context: ApplyContext, target: InvocationId, spec: Spec, ticket: PoolTicket, is_new: bool
) -> bool:
    """Records a granted slot and requests one from the invocation's next pool, if there is one.

    ``ticket`` is the ticket as it was before the grant. After the last pool, tells any waiting
    client that its call was accepted. Returns whether another slot was requested.
    """
    assert spec.flow is not None
    granted = ticket.granted + 1
    if granted < len(spec.flow.pools):
        changed = replace(ticket, granted=granted, requested_at_ms=context.now_ms)
        request_slot(context, target, spec, changed, is_new)
        return True
    context.store.pool_tickets.put(target, replace(ticket, granted=granted, may_reject=False))
    if ticket.may_reject:
        confirm_call(context, target, spec)
    return False


def confirm_call(context: ApplyContext, target: InvocationId, spec: Spec) -> None:
    """Reports a client's call as accepted.

    Use this only once shared pools can no longer reject the call. If the call reserved the key of a
    reusable workflow, this also hands the key to the new invocation.
    """
    begin_if_pending(context, target, spec)
    context.actions.append(CallDecided(target, None))


def prevent_rejection(context: ApplyContext, target: InvocationId) -> None:
    """Accepts a client's call that is awaiting admission to a shared pool.

    Use this when the invocation now also serves a call that must not be rejected, such as one from
    a handler. Rejecting the invocation would fail both calls.

    Requests the slots again under a new ticket number, so that any rejection already on its way is
    ignored.
    """
    store = context.store
    ticket = store.pool_tickets.get(target)
    if ticket is None or not ticket.may_reject or store.apply_version < ACCOUNTED_CALLS:
        return
    row = store.invocations.get(target)
    assert row is not None and row.spec.flow is not None
    context.leave_shared_pools(target, row.spec.flow)
    renewed = PoolTicket(new_number(store), 0, context.now_ms, may_reject=False, order=ticket.order)
    request_slot(context, target, row.spec, renewed, is_new=True)
    confirm_call(context, target, row.spec)


def new_number(store: PartitionStore) -> int:
    """Allocates a ticket number, which is used to match a pool's responses to slot requests."""
    number = last_number(store) + 1
    store.sequences.put(POOL_TICKET_COUNTER, number)
    return number


def last_number(store: PartitionStore) -> int:
    """Returns an upper bound on the ticket numbers that this partition has issued.

    This is normally the stored counter, but the counter may be too low after data loss.
    """
    last = store.sequences.get(POOL_TICKET_COUNTER) or 0
    return max(last, store.lost_epoch * OUTBOX_ERA_COUNT)


def entry_order(ruleset: RuleTable, pools: tuple[str, ...]) -> tuple[str, ...]:
    """Sorts shared pools into the order in which their slots must be acquired.

    To prevent deadlock, all invocations use the same order: by ``Rule.rank``, and then by name.
    Every shared pool with a limit has a rank, so if there are no ranks, no pool can block and any
    order is safe.
    """
    ranks = ruleset.ranks
    if len(pools) < 2 or not ranks:
        return pools
    return tuple(
        sorted(pools, key=lambda pool: (ranks.get(pool.partition("/")[0], RANK_DEFAULT), pool))
    )


def request_slot(
    context: ApplyContext, target: InvocationId, spec: Spec, ticket: PoolTicket, is_new: bool
) -> None:
    """Requests a slot from an invocation's next shared pool, and stores ``ticket``."""
    flow = spec.flow
    assert flow is not None
    context.store.pool_tickets.put(target, ticket)
    pool, service = ticket.pools(flow)[ticket.granted], spec.target.service
    row = None if is_new else context.store.invocations.get(target)
    if isinstance(row, Queued) and row.needs_start:
        is_new = True
        if has_retry_queue(context.store, flow):
            service += RETRIES_SUFFIX
    request = AcquireSlot(
        target, ticket.number, pool, service, flow.priority, is_new, ticket.may_reject
    )
    context.send_by_key(home_key(pool), request)


def request_hold(context: ApplyContext, spec: Spec, effect: HoldBack) -> None:
    """Asks a shared pool to temporarily stop granting slots.

    Only a pool's members may put it on hold. Requests from other invocations are ignored.
    """
    pools = spec.flow.pools if spec.flow is not None else ()
    if any(effect.pool.encode() in path_of(pool) for pool in pools):
        context.send_by_key(home_key(effect.pool), HoldPool(effect.pool, effect.duration_ms))


# --- At the home of the pool ----------------------------------------------------------------------


def acquire_slot(context: ApplyContext, command: AcquireSlot) -> None:
    """Grants, queues or rejects a request for a slot in one of this partition's shared pools."""
    tree, store = context.pool_tree(), context.store
    id, ticket, pool = command.id, command.ticket, command.pool
    pools, queue = path_of(pool), shared_queue(pool, command.service)
    key = member_key(pools[0], id)
    if (known := store.pool_members.get(key)) is not None:
        remove_member(context, key, known)  # The previous release message was lost.
    if command.is_held:
        tree.keep_slot(pools)
        store.pool_members.put(key, _running(ticket, queue, context.now_ms))
        return
    if tree.take_slot(pools, queue, command.is_new):
        store.pool_members.put(key, _running(ticket, queue, context.now_ms))
        context.send(id, SlotDecision(id, ticket, pool))
        return
    if command.may_reject:
        full = tree.find_full_queue(pools, queue)
        if full is not None:
            _, pattern, retry_after_ms = full
            rejection = SlotDecision(
                id,
                ticket,
                pool,
                is_granted=False,
                rejected_by=pattern,
                retry_after_ms=retry_after_ms,
            )
            context.send(id, rejection)
            return
        context.send(id, SlotDecision(id, ticket, pool, is_granted=False))
    line = 2 * command.priority + command.is_new
    position = tree.enqueue(queue, line, id)
    member = PoolMember(
        ticket, queue, is_running=False, line=line, position=position, since_ms=context.now_ms
    )
    store.pool_members.put(key, member)


def release_slot(context: ApplyContext, command: ReleaseSlot) -> None:
    """Releases an invocation's slot, or withdraws its queued request."""
    root = path_of(command.pool)[0]
    key = member_key(root, command.id)
    member = context.store.pool_members.get(key)
    # There is no matching member if the request was rejected, or was forgotten after data loss.
    if member is not None and member.ticket == command.ticket:
        context.pool_tree().withdraw_permit_request(root, command.id)
        remove_member(context, key, member)


def remove_member(context: ApplyContext, key: bytes, member: PoolMember) -> None:
    """Removes an invocation from a shared pool, releasing its slot or its place in the queue."""
    context.store.pool_members.delete(key)
    tree = context.pool_tree()
    if member.is_running:
        tree.give_back(path_of(pool_of_queue(member.queue).decode()))
    else:
        tree.dequeue(member.queue, member.line, member.position)


def grant_slot(context: ApplyContext, root: bytes, id: InvocationId) -> None:
    """Records that a queued invocation now holds a slot in a shared pool, and notifies it."""
    key = member_key(root, id)
    member = context.store.pool_members.get(key)
    assert member is not None
    context.store.pool_members.put(key, _running(member.ticket, member.queue, context.now_ms))
    context.send(id, SlotDecision(id, member.ticket, pool_of_queue(member.queue).decode()))


def _running(ticket: int, queue: bytes, now_ms: int) -> PoolMember:
    return PoolMember(ticket, queue, is_running=True, line=0, position=0, since_ms=now_ms)
