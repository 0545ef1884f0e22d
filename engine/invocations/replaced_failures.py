"""Keeps an archived failure in view after a new call has taken its ID.

The failure moves to a derived ID as an ordinary completed invocation, so lists, search, erasure and
expiry need no special case. Its journal doesn't move, because continuing would repeat work that the
new call has done.
"""

from msgspec.structs import replace

from perdure.core.hashing import digest_of
from perdure.core.ids import InvocationId
from perdure.engine.apply_context import ApplyContext
from perdure.engine.invocations.journal_writer import update_indexes
from perdure.engine.invocations.transition_types import Termination
from perdure.engine.outcomes import QUEUE_FULL
from perdure.engine.tables.invocations import (
    FLAGGED_SECTION,
    Completed,
    Failure,
    HandlerKind,
    InvocationOutcome,
    Spec,
    Status,
    archived_until_ms,
    outcome_key,
    result_bytes,
)
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.timers import TimerKind
from perdure.engine.tables.workflow_uses import Use


def leave_record(
    context: ApplyContext,
    id: InvocationId,
    row: Completed,
    failure: Failure,
    successor: InvocationId | None,
) -> None:
    """Lists a failure that the current record has deleted. ``successor`` repeats its work."""
    store, record_id = context.store, _record_id(id, context.lsn)
    spec = replace(row.spec, unique=b"", is_filed=False)
    progress = replace(
        row.progress,
        journal_length=0,
        command_count=0,
        event_count=0,
        has_attachers=False,
        has_attempt_history=False,
    )
    record = replace(row, spec=spec, progress=progress, rerun_as=row.rerun_as or successor)
    store.invocations.put(record_id, record)
    store.results.put(record_id, spec, failure, result_bytes(failure))
    update_indexes(store, record_id, spec, None, Status.COMPLETED)
    store.outcomes.put(outcome_key(row.outcome, spec.created_at_ms, record_id), 0)
    if progress.saga_flag is not None:
        store.outcomes.put(outcome_key(FLAGGED_SECTION, spec.created_at_ms, record_id), 0)
    if spec.target.kind >= HandlerKind.WORKFLOW_RUN:
        # Unless the record counts as superseded, deleting it would take the new run's state along.
        store.workflow_uses.put(record_id, Use(record_id, 0))
    until_ms = archived_until_ms(row)
    context.set_shared_timer(until_ms, TimerKind.EXPIRE_COMPLETION, record_id, spec.accepted_lsn)
    if (new := store.invocations.get(id)) is not None:
        store.invocations.put(id, replace(new, spec=replace(new.spec, replaced_lsn=context.lsn)))


def reopen_if_abandoned(end: Termination) -> None:
    """Marks a replaced failure as unresolved again if the new run is stopped or rejected."""
    store = end.context.store
    is_stopped = end.outcome in (InvocationOutcome.CANCELLED, InvocationOutcome.KILLED)
    if not ((is_stopped and not end.has_missed_deadline) or end.result == QUEUE_FULL):
        return
    record = store.invocations.get(record_id := _record_id(end.id, end.spec.replaced_lsn))
    if isinstance(record, Completed) and record.rerun_as == end.id:
        store.invocations.put(record_id, replace(record, rerun_as=None))


def find_replaced(store: PartitionStore, id: InvocationId, spec: Spec) -> InvocationId | None:
    """Returns the ID under which the failure that a run has replaced is listed, if there is one."""
    if not spec.replaced_lsn:
        return None
    record_id = _record_id(id, spec.replaced_lsn)
    return record_id if store.invocations.get(record_id) is not None else None


def _record_id(id: InvocationId, replaced_lsn: int) -> InvocationId:
    # The partition key stays the same, so that a split keeps both invocations together.
    return InvocationId(id[:8] + digest_of("replaced", id, replaced_lsn)[:16])
