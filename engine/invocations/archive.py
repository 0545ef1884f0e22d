"""Keeps a failure for operators after it has expired for callers and handlers.

An archived invocation keeps its row, result, journal and indexes. Anything that looks it up on
behalf of a program must use ``unless_archived``, and a new call with the same id deletes it.

A workflow's key must behave as if the workflow had been deleted. Its state and resolved promises
therefore move to rows under its id, and a rerun moves them back.
"""

from msgspec.structs import replace

from perdure.core.ids import InvocationId
from perdure.core.limits import ARCHIVE_CHARGE_BYTES_MIN, ARCHIVE_V12_CHARGE_BYTES_MIN
from perdure.engine import objects
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.actions import ArchiveFull
from perdure.engine.commands.apply_version import LATE_RESULTS, RESERVED_ARCHIVE
from perdure.engine.invocations import workflow_uses
from perdure.engine.invocations.transition_types import Removal, RerunHandover, Termination
from perdure.engine.statistics import Charge, charge_allowance
from perdure.engine.tables.daily_totals import DAY_MS
from perdure.engine.tables.invocations import (
    Completed,
    HandlerKind,
    Result,
    Spec,
    archived_until_ms,
    needs_allowance,
    object_of,
    result_bytes,
)
from perdure.engine.tables.objects import Promise
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.timers import TimerKind


def reserve(end: Termination) -> None:
    """Charges the daily allowance as a run ends, so that ``archived_until_ms`` can be relied on.

    A run that doesn't fit is retained only for as long as a success.
    """
    context, spec, period_ms = end.context, end.spec, end.archive_period_ms
    if context.store.apply_version < RESERVED_ARCHIVE or not _is_uncharged(spec):
        return
    if period_ms <= min(spec.completion_retention_ms, spec.journal_retention_ms):
        return  # Nothing stays for longer than it would anyway.
    size = _journal_bytes(context.store, end.id)
    if period_ms > spec.completion_retention_ms:
        size += _record_bytes(context.store, end.id, spec, end.result)
    if _charge(context, spec, size):
        end.spec = replace(spec, is_charged=True)
    else:
        end.spec, end.archive_period_ms = replace(spec, failure_retention_ms=0), 0


def archive(context: ApplyContext, id: InvocationId, row: Completed) -> bool:
    """Archives an invocation that has expired. Returns False if it must be deleted instead."""
    store, spec, until_ms = context.store, row.spec, archived_until_ms(row)
    if row.is_archived or until_ms <= context.now_ms:
        return False
    if _is_uncharged(spec):  # It ended before ``RESERVED_ARCHIVE``.
        size = _journal_bytes(store, id) + _record_bytes(store, id, spec, store.results.get(id))
        if not _charge(context, spec, size):
            return False
    if _holds_key(store, id, spec):
        _move_from_key(store, id, context.object_of(spec))
        workflow_uses.set_aside(store, id, spec)
    store.invocations.put(id, replace(row, is_archived=True))
    context.set_shared_timer(until_ms, TimerKind.EXPIRE_COMPLETION, id, spec.accepted_lsn)
    return True


def restore(rerun: RerunHandover) -> None:
    """Moves an archived workflow's state and promises back to its key.

    Promises that have been used since it was archived are set aside for ``keep_newer_promises``.
    State can only have been written by an operator, whose values are kept.
    """
    store, row = rerun.context.store, rerun.row
    is_workflow = row.spec.target.kind == HandlerKind.WORKFLOW_RUN
    if not (is_workflow and isinstance(row, Completed) and row.is_archived):
        return
    group = rerun.context.object_of(row.spec)
    for suffix, entry in store.archived_state.scan(rerun.id):
        if store.state.get(group, suffix) is None:
            objects.set_state(rerun.context, group, entry.key, entry.value)
    rerun.newer_promises = store.promises.scan(group)
    for suffix, promise in store.archived_promises.scan(rerun.id):
        store.promises.put(group, suffix, promise, _promise_bytes(promise))
    _clear(store, rerun.id)
    workflow_uses.reinstate(store, row.spec)


def keep_newer_promises(rerun: RerunHandover) -> None:
    """Merges the promises that ``restore`` set aside with those that survived the rollback.

    An archived result wins, because the retained commands may depend on it. Any handler that is
    waiting for that promise receives the result.
    """
    context, promises = rerun.context, rerun.context.store.promises
    for suffix, newer in rerun.newer_promises:
        group = context.object_of(rerun.spec)
        kept = promises.get(group, suffix)
        if kept is None:
            promises.put(group, suffix, newer, _promise_bytes(newer))
        elif kept.result is not None and newer.result is None:
            objects.notify_listeners(context, group, suffix, kept.result)


def delete(removal: Removal) -> None:
    """Deletes an archived workflow's state and promises."""
    if removal.record is not None and removal.record.is_archived:
        _clear(removal.context.store, removal.id)


def is_charged(row: Completed) -> bool:
    """Returns whether an invocation has been granted its failure retention by the allowance."""
    spec = row.spec
    return needs_allowance(spec.failure_retention_ms) and (spec.is_charged or row.is_archived)


def charge_bytes(context: ApplyContext, spec: Spec, size: int) -> bool:
    """Counts bytes towards a handler's daily allowance. Returns whether they fit."""
    charge = charge_allowance(context, spec.target, size)
    if charge is Charge.FIRST_REFUSAL:
        context.actions.append(ArchiveFull(spec.target.handler_name(), context.now_ms // DAY_MS))
    return charge is Charge.FITS


def _is_uncharged(spec: Spec) -> bool:
    return needs_allowance(spec.failure_retention_ms) and not spec.is_charged


def _charge(context: ApplyContext, spec: Spec, size: int) -> bool:
    """Counts an invocation towards its handler's daily allowance. Returns whether it fits."""
    is_raised = context.store.apply_version >= RESERVED_ARCHIVE
    size_min = ARCHIVE_CHARGE_BYTES_MIN if is_raised else ARCHIVE_V12_CHARGE_BYTES_MIN
    return charge_bytes(context, spec, max(size, size_min))


def _journal_bytes(store: PartitionStore, id: InvocationId) -> int:
    """Returns the size of a journal, and of the late results that are deleted with it."""
    size = sum(len(entry.payload) for _, entry in store.journal.scan(id))
    if store.apply_version >= LATE_RESULTS:
        size += sum(len(entry.payload) for _, entry in store.late_awakeables.scan(id))
    return size


def _record_bytes(
    store: PartitionStore, id: InvocationId, spec: Spec, result: Result | None
) -> int:
    """Returns the size of a result, and of the state and promises that are deleted with it."""
    size = result_bytes(result) if result is not None else 0
    if _holds_key(store, id, spec):
        group = object_of(spec)
        size += sum(len(entry.key) + len(entry.value) for _, entry in store.state.scan(group))
        size += sum(_promise_bytes(promise) for _, promise in store.promises.scan(group))
    return size


def _holds_key(store: PartitionStore, id: InvocationId, spec: Spec) -> bool:
    is_workflow = spec.target.kind == HandlerKind.WORKFLOW_RUN
    return is_workflow and not workflow_uses.is_superseded(store, id, spec)


def _move_from_key(store: PartitionStore, id: InvocationId, group: bytes) -> None:
    for suffix, entry in store.state.scan(group):
        store.archived_state.put(id, suffix, entry, len(entry.key) + len(entry.value))
    for suffix, promise in store.promises.scan(group):
        if promise.result is not None:
            store.archived_promises.put(id, suffix, promise, _promise_bytes(promise))
    objects.drop_object(store, group)


def _clear(store: PartitionStore, id: InvocationId) -> None:
    store.archived_state.clear(id)
    store.archived_promises.clear(id)


def _promise_bytes(promise: Promise) -> int:
    return result_bytes(promise.result) if promise.result is not None else 0
