"""Cancels invocations whose deadline has passed, wherever they are.

A deadline's timer exists from acceptance until it fires or the invocation ends. So it needs no
LSN to identify its invocation, and an unfinished invocation without it has expired.
"""

from perdure.core.ids import InvocationId
from perdure.engine.apply_context import ApplyContext
from perdure.engine.invocations.admission import first_progress
from perdure.engine.invocations.coalescing import join_inputs
from perdure.engine.invocations.lifecycle import deliver_cancel, finish, withdraw
from perdure.engine.invocations.pools import leave_queue
from perdure.engine.outcomes import DEADLINE_EXCEEDED
from perdure.engine.tables.invocations import (
    STATUS_OF,
    Completed,
    Inboxed,
    Paused,
    Queued,
    Scheduled,
    Started,
)
from perdure.engine.tables.journal import EventKind
from perdure.engine.tables.partition_store import PartitionStore


def on_deadline(context: ApplyContext, target: InvocationId) -> None:
    """Ends an invocation that has nothing to clean up, and cancels any other."""
    row = context.store.invocations.get(target)
    match row:
        case None | Completed():
            return
        case Scheduled() | Inboxed():
            join_inputs(context, target)  # a retry of an expired batch needs all of them
            withdraw(context, target, row)
            progress = first_progress(row.spec, row.has_attachers, context.now_ms)
        case Paused() | Queued() if not has_begun(context.store, target, row):
            if isinstance(row, Queued):
                leave_queue(context, target, row)
            progress = row.progress
        case _:  # only the leader knows whether an attempt is running
            deliver_cancel(context, target, row)
            return
    finish(context, target, row.spec, progress, DEADLINE_EXCEEDED, STATUS_OF[type(row)])


def has_begun(store: PartitionStore, target: InvocationId, row: Started) -> bool:
    """Returns whether the handler has recorded a command, suspended, or continued as new."""
    if row.progress.command_count > 1 or row.spec.run is not None:
        return True
    events = store.events.scan(target) if row.progress.event_count else ()
    return any(event.kind == EventKind.SUSPENDED for _, event in events)
