"""Sends slot requests to shared pools again after data loss or a change in pool order.

A ticket (``PoolTicket``) tracks the slots that an invocation has requested and acquired. *Renewing*
a ticket repeats the requests under a new ticket number. Many invocations may be affected, so each
log record renews one batch and sets a timer for the next.
"""

from msgspec.structs import replace

from perdure.core.ids import INVOCATION_ID_BYTES, InvocationId, partition_key_of, partition_of
from perdure.core.limits import POOLS_PER_RECORD_MAX
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.apply_version import SHARED_POOLS
from perdure.engine.commands.pool_commands import AcquireSlot, ForgetMembers, ReleaseSlot
from perdure.engine.pools.shared_pools import (
    confirm_call,
    entry_order,
    last_number,
    new_number,
    remove_member,
    request_first_slot,
    request_slot,
)
from perdure.engine.tables.invocations import Inboxed, Spec
from perdure.engine.tables.pools import PoolTicket, home_key
from perdure.engine.tables.timers import TimerKind

_NEW_ORDER = (1 << 32) - 1
"""The ``reason`` for a renewal caused by reordering the shared pools.

Any other value of ``reason`` is the number of a partition that lost records.
"""


def report_members(context: ApplyContext, lost: int) -> None:
    """Re-registers this partition's invocations with remote shared pools after data loss.

    ``lost`` is the partition that lost records. If that is another partition, only its pools are
    affected. If it is this one, all remote pools are.

    The invocations get new tickets so that late responses to the old ones can be ignored. A pool
    can exceed its limit until it has received all registrations.
    """
    if context.store.apply_version < SHARED_POOLS:
        return
    last = last_number(context.store)
    for partition in _partitions_to_inform(context, lost):
        context.send_to_partition(partition, 0, ForgetMembers(context.partition))
    _renew(context, b"", lost, last)


def on_order_changed(context: ApplyContext) -> None:
    """Requeues waiting invocations after a rule change has reordered the shared pools.

    An invocation acquires its slots one pool at a time, so two invocations that follow different
    orders could deadlock. Any invocation that is still waiting in an outdated order therefore
    releases its slots and starts over.
    """
    _renew(context, b"", _NEW_ORDER, last_number(context.store))


def continue_renewal(context: ApplyContext, target: InvocationId, reason: int, last: int) -> None:
    """Renews the next batch of tickets, starting after the invocation ``target``.

    See ``_renew`` for the meaning of ``reason`` and ``last``.
    """
    _renew(context, context.store.pool_tickets.after(target), reason, last)


def forget_members(context: ApplyContext, command: ForgetMembers) -> None:
    """Drops the slots and queued requests of all invocations in ``command.partition``.

    That partition sends this command after data loss, and then registers its invocations again.
    """
    members, lower = context.store.pool_members, b""
    while rows := members.scan(lower, POOLS_PER_RECORD_MAX):
        for key, member in rows:
            id = InvocationId(key[-INVOCATION_ID_BYTES:])
            if partition_of(partition_key_of(id), context.partition_count) == command.partition:
                remove_member(context, key, member)
        lower = members.after(rows[-1][0])


def _partitions_to_inform(context: ApplyContext, lost: int) -> list[int]:
    if lost != context.partition:
        return [lost]
    return [each for each in range(context.partition_count) if each != lost]


def _renew(context: ApplyContext, lower: bytes, reason: int, last: int) -> None:
    """Renews a batch of tickets from the key ``lower``, and schedules the next batch if needed.

    ``reason`` is the partition that lost data, or ``_NEW_ORDER`` if the pools were reordered.
    Skips tickets numbered above ``last``, because they were issued after the renewal began.
    """
    store = context.store
    rows = store.pool_tickets.scan(lower, POOLS_PER_RECORD_MAX)
    for key, ticket in rows:
        if ticket.number > last:
            continue
        target = InvocationId(key)
        row = store.invocations.get(target)
        assert row is not None
        if reason == _NEW_ORDER:
            _enter_in_order(context, target, row.spec, ticket, isinstance(row, Inboxed))
        else:
            _report(context, target, row.spec, ticket, isinstance(row, Inboxed), reason)
    if len(rows) == POOLS_PER_RECORD_MAX:
        target = InvocationId(rows[-1][0])
        context.set_shared_timer(context.now_ms, TimerKind.RENEW_TICKETS, target, last, reason)


def _enter_in_order(
    context: ApplyContext, target: InvocationId, spec: Spec, ticket: PoolTicket, is_new: bool
) -> None:
    assert spec.flow is not None
    pools = ticket.pools(spec.flow)
    if ticket.granted < len(pools) and entry_order(context.store.ruleset, pools) != pools:
        context.leave_shared_pools(target, spec.flow)
        _accept(context, target, spec, ticket)
        request_first_slot(context, target, spec, is_new)


def _report(
    context: ApplyContext,
    target: InvocationId,
    spec: Spec,
    ticket: PoolTicket,
    is_new: bool,
    lost: int,
) -> None:
    assert spec.flow is not None
    pools = ticket.pools(spec.flow)
    requested = pools[: ticket.granted + 1]
    homes = {partition_of(home_key(pool), context.partition_count) for pool in requested}
    if homes.isdisjoint(_partitions_to_inform(context, lost)):
        return
    for pool in requested:  # This includes unaffected pools, because the ticket number changes.
        context.send_by_key(home_key(pool), ReleaseSlot(target, ticket.number, pool))
    renewed = replace(ticket, number=new_number(context.store), may_reject=False)
    context.store.pool_tickets.put(target, renewed)
    _accept(context, target, spec, ticket)
    service = spec.target.service
    for pool in pools[: ticket.granted]:
        held = AcquireSlot(
            target,
            renewed.number,
            pool,
            service,
            priority=0,
            is_new=is_new,
            may_reject=False,
            is_held=True,
        )
        context.send_by_key(home_key(pool), held)
    if ticket.granted < len(pools):
        request_slot(context, target, spec, renewed, is_new)


def _accept(context: ApplyContext, target: InvocationId, spec: Spec, ticket: PoolTicket) -> None:
    """Confirms a call to its client, if the client is waiting to hear whether a pool rejects it.

    A pool can't reject a renewed ticket, so there is no longer any reason to wait.
    """
    if ticket.may_reject:
        confirm_call(context, target, spec)
