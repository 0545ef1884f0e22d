"""Stores a refused send as a failed invocation, with its input.

It is usually a reusable workflow that refuses it. Nobody is waiting for the answer to such a send,
so it would otherwise vanish.
"""

from msgspec.structs import replace

from perdure.core.ids import InvocationId
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.apply_version import REFUSED_SENDS
from perdure.engine.commands.commands import Invoke
from perdure.engine.invocations.admission import create
from perdure.engine.invocations.ending import end, progress_of
from perdure.engine.invocations.workflow_uses import NOT_RUNNING
from perdure.engine.outcomes import ALREADY_INVOKED
from perdure.engine.tables.invocations import (
    Completed,
    Failure,
    HandlerKind,
    InvocationOutcome,
    Scheduled,
    SourceKind,
)
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.workflow_uses import Use, handler_kind


def record(context: ApplyContext, command: Invoke, failure: Failure) -> None:
    """Records the refusal of a call, unless its sender has been told."""
    store = context.store
    is_told = command.sink is not None or command.source.kind == SourceKind.INGRESS
    # A workflow that runs once has the ID of its key, so a second start is only a duplicate.
    is_duplicate = command.target.kind == HandlerKind.WORKFLOW_RUN
    is_duplicate |= store.invocations.get(command.id) is not None
    if is_told or is_duplicate or store.apply_version < REFUSED_SENDS:
        return
    target = replace(command.target, kind=handler_kind(command.target.kind))
    due_ms = max(command.execute_at_ms, context.now_ms)  # a delay keeps it from starting
    create(context, replace(command, target=target, execute_at_ms=due_ms, coalescing=None))
    if target.kind >= HandlerKind.WORKFLOW_RUN:
        # Unless it counts as superseded, ending it would take the key's state along.
        store.workflow_uses.put(command.id, Use(command.id, 0))
    row = store.invocations.get(command.id)
    assert isinstance(row, Scheduled), "delayed calls are never rejected"
    end(context, command.id, row, progress_of(context, row), failure, InvocationOutcome.FAILED)


def is_record(store: PartitionStore, id: InvocationId, row: Completed) -> bool:
    """Returns whether an invocation is such a record, which doesn't use up its idempotency key."""
    return (
        row.spec.target.kind >= HandlerKind.WORKFLOW_RUN
        and row.progress.pin is None
        and store.apply_version >= REFUSED_SENDS
        and store.workflow_uses.get(id) == Use(id, 0)
        and store.results.get(id) in (NOT_RUNNING, ALREADY_INVOKED)
    )
