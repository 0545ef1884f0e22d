"""Tells callers when an invocation is paused and needs a code fix.

The reason for a pause survives a change of leader, because the invocation's last event records it.
"""

from perdure.core.errors import InvocationPaused
from perdure.core.ids import InvocationId, format_invocation_id
from perdure.engine.tables.invocations import Paused
from perdure.engine.tables.journal import AttemptFailure, EventKind
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto.corrections import CORRECTIONS


def check_waiting(store: PartitionStore, invocation: InvocationId) -> None:
    """Prevents a caller from waiting for an invocation that can't finish without a code fix.

    Callers may still wait for an invocation that was paused for any other reason.

    Raises:
        InvocationPaused: The invocation is paused until its code is fixed.
    """
    failure = find_pause_reason(store, invocation)
    if failure is not None and failure.code in CORRECTIONS:
        raise explain(invocation)


def find_pause_reason(store: PartitionStore, invocation: InvocationId) -> AttemptFailure | None:
    """Returns the failure that has paused an invocation, unless an operator has."""
    row = store.invocations.get(invocation)
    if not isinstance(row, Paused):
        return None
    last = store.events.get(invocation, index_suffix(row.progress.event_count - 1))
    return last.failure if last is not None and last.kind == EventKind.PAUSED else None


def explain(invocation: InvocationId) -> InvocationPaused:
    """Builds the error that callers get when a paused invocation needs a code fix.

    The underlying failure is left out, because the caller may be untrusted.
    """
    return InvocationPaused(
        f"{format_invocation_id(invocation)} is paused until its code is fixed: you can fetch its "
        "result after an operator resumes it"
    )
