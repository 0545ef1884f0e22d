"""Decides what the absence of an invocation proves. No other check may assume anything about it.

The checks read the invocations around a failure, which expire at other times than the failure
itself. A missing one may have been purged, or was never retained, and a retry then disregards it.
However, once it *may have expired*, a retry has to assume whatever would have kept it from running.

Being archived is no test for this, because a failure also outlives its relatives if it has its own
retention or has failed again.
"""

from perdure.admin.api.http.context import Context
from perdure.core.ids import InvocationId, partition_key_of
from perdure.engine.invocations import refused_sends
from perdure.engine.invocations.workflow_uses import NOT_RUNNING, key_id_of, resolve_key
from perdure.engine.tables.calls import HandlerCall
from perdure.engine.tables.invocations import (
    Completed,
    HandlerKind,
    Invocation,
    first_created_at_ms,
    has_archived_work,
    origin_of,
    unless_archived,
)
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType


def may_have_expired(
    context: Context, id: InvocationId, row: Invocation, service: str | None = None
) -> bool:
    """Returns whether an invocation that ended after ``row`` first began may have expired by now.

    Pass its ``service`` if that is known, so that other services' retention periods don't count.
    """
    return _may_expire_within(
        context, context.clock.now_ms() - _began_at_ms(context, id, row), service
    )


# --- Callers --------------------------------------------------------------------------------------


def may_have_outlived_caller(context: Context, call: HandlerCall, callee: Invocation) -> bool:
    """Returns whether the invocation that made a call may have expired."""
    source = callee.spec.source
    # A shared invocation describes only one of its callers.
    target = source.target if source.invocation == call.caller else None
    return may_have_expired(context, call.id, callee, target and target.partition("/")[0])


def has_caller_succeeded(store: PartitionStore, call: HandlerCall) -> bool:
    """Returns whether a missing caller is known to have succeeded, with no handler above it.

    ``store`` must be the caller's partition.
    """
    return call.is_from_root and store.failed_callers.get(call.caller) is None


def has_lost_journal(context: Context, row: Invocation | None) -> bool:
    """Returns whether a caller has failed, and the journal that shows its cleanup has expired."""
    if not isinstance(row, Completed) or row.is_success or row.progress.journal_length:
        return False
    return context.clock.now_ms() >= row.completed_at_ms + row.spec.journal_retention_ms


def has_lost_original(context: Context, id: InvocationId, rerun: Invocation) -> bool:
    """Returns whether the run that linked a rerun to its callers may have expired.

    ``rerun`` must be the earliest run that is still retained.
    """
    source = rerun.spec.source
    may_have_callers = source.invocation not in (None, id) and not source.is_from_root
    return may_have_callers and may_have_expired(context, id, rerun, rerun.spec.target.service)


# --- Calls ----------------------------------------------------------------------------------------


def counts_as_expired(callee: Invocation) -> bool:
    """Returns whether a callee is retained, but can't be relied on to deduplicate a call.

    The key of an archived callee is free. Finishing its compensation takes it out of the archive,
    which must not let its caller pass a check that the caller has just failed.
    """
    has_failed = isinstance(callee, Completed) and not callee.is_success
    return unless_archived(callee) is None or (has_failed and has_archived_work(callee))


def has_stranded_child(
    context: Context, id: InvocationId, rerun: Invocation, child_created_at_ms: int
) -> bool:
    """Returns whether a failed child belongs to an earlier run that may have expired.

    Nothing then shows that the child is still needed, so it isn't retried along with ``rerun``.
    """
    is_inherited = (
        origin_of(id, rerun.spec) != id and child_created_at_ms < rerun.spec.created_at_ms
    )
    return (
        is_inherited
        and _read_original(context, id, rerun) is None
        and may_have_expired(context, id, rerun, rerun.spec.target.service)
    )


def is_newcomer(context: Context, service: str, called_at_ms: int, created_at_ms: int) -> bool:
    """Returns whether the invocation with a callee's ID may have replaced an expired callee."""
    gap_ms = created_at_ms - called_at_ms
    return gap_ms > 0 and _may_expire_within(context, gap_ms, service)


def runs_only_once(context: Context, target: str, *, has_key: bool) -> bool:
    """Returns whether a repeated call would have attached to its callee, had that been retained."""
    route = context.registry.catalogue.latest(target.partition("/")[0], target.rpartition("/")[2])
    if route is None:
        return has_key
    is_keyed = has_key or route.handler.kind == HandlerKind.WORKFLOW_RUN
    return is_keyed and route.effective.completion_retention_ms > 0


# --- The key --------------------------------------------------------------------------------------


def may_hide_newer_calls(context: Context, id: InvocationId, row: Completed) -> bool:
    """Returns whether newer calls to an object may have succeeded and expired."""
    target = row.spec.target
    return target.kind == HandlerKind.EXCLUSIVE and may_have_expired(
        context, id, row, target.service
    )


def has_outlived_workflow(context: Context, id: InvocationId, row: Invocation) -> bool:
    """Returns whether a call to a shared handler could reach a later workflow than its own.

    Such a call may also precede its workflow, but only by less than a retention period.
    """
    spec, store = row.spec, context.gateway.store(partition_key_of(id))
    if spec.target.kind != HandlerKind.WORKFLOW_SHARED or not isinstance(row, Completed):
        return False
    if _came_too_late(store, id, row):
        return True
    latest = resolve_key(store, key_id_of(spec.target, spec.flow))
    if latest is None or (workflow := store.invocations.get(latest)) is None:
        return may_have_expired(context, id, row, spec.target.service)
    gap_ms = _began_at_ms(context, latest, workflow) - _began_at_ms(context, id, row)
    return gap_ms > 0 and _may_expire_within(context, gap_ms, spec.target.service)


def _may_expire_within(context: Context, period_ms: int, service: str | None) -> bool:
    return period_ms >= context.registry.catalogue.shortest_retention_ms(service)


def _began_at_ms(context: Context, id: InvocationId, row: Invocation) -> int:
    """Returns when an invocation's first run was created, or 0 if nothing shows that any more."""
    if known_ms := first_created_at_ms(row.spec):
        return known_ms
    # Before apply version 13, a rerun didn't record this.
    original = _read_original(context, id, row)
    return first_created_at_ms(original.spec) if original is not None else 0


def _read_original(context: Context, id: InvocationId, rerun: Invocation) -> Invocation | None:
    """Returns a rerun's first run, unless that is gone or a newcomer has taken its ID."""
    row = context.gateway.store(partition_key_of(id)).invocations.get(origin_of(id, rerun.spec))
    return row if row is not None and row.spec.accepted_lsn < rerun.spec.accepted_lsn else None


def _came_too_late(store: PartitionStore, id: InvocationId, row: Completed) -> bool:
    """Returns whether a call has failed because its workflow wasn't there to receive it."""
    if store.workflow_uses.get(id) is not None:  # A rerun would stay bound to the same workflow.
        return refused_sends.is_record(store, id, row)
    return any(
        pb.NotificationMessage.FromString(entry.payload).failure.message == NOT_RUNNING.message
        for _, entry in store.journal.scan(id)
        if entry.type == MessageType.COMPLETE_PROMISE_COMPLETION
    )
