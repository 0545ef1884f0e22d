"""Implements ``continue_as_new``, which starts a new run with the same id and an empty journal.

Completions and timers identify their run by its starting LSN (``Spec.accepted_lsn``). The new run
has a different LSN, so it ignores the old run's completions and timers.
"""

from collections import Counter

from perdure.core.ids import InvocationId
from perdure.engine.apply_context import ApplyContext
from perdure.engine.invocations import notifications
from perdure.engine.invocations.ending import end
from perdure.engine.invocations.runs import begin_run, inherited
from perdure.engine.invocations.transition_types import ContinueHandover
from perdure.engine.outcomes import CANCELED
from perdure.engine.tables.invocations import InvocationOutcome, Invoked
from perdure.engine.tables.journal import Entry
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType as T
from perdure.proto.runs import Continuation


def continue_as_new(
    context: ApplyContext, target: InvocationId, row: Invoked, request: Continuation, value: bytes
) -> None:
    """Starts the next run on the latest deployment, with ``value`` as the run's input.

    If the current run began with a cancel signal and never consumed it, the invocation ends as
    cancelled instead. This stops a handler that never waits from looping forever without noticing
    the cancellation.
    """
    spec = row.spec
    journal = [entry for _, entry in context.store.journal.scan(target)]
    earlier_cancels = len(spec.run.earlier_cancels) if spec.run is not None else 0
    signals, cancel_index = _pending_signals(journal, request, earlier_cancels)
    if cancel_index is not None and spec.prefix and cancel_index < spec.prefix.journal_length:
        # The handler never waited in this run, so it might never notice the cancellation.
        end(context, target, row, row.progress, CANCELED, InvocationOutcome.CANCELLED)
        return
    first = pb.InputCommandMessage.FromString(journal[0].payload)
    first.value.content = value
    entries = [Entry(T.INPUT_COMMAND, first.SerializeToString(), context.now_ms), *signals]
    fields = inherited(context, target, row, target, None)
    begin_run(ContinueHandover(**fields, journal=journal, entries=entries, continuation=request))


def _pending_signals(
    journal: list[Entry], continuation: Continuation, earlier_cancels: int
) -> tuple[list[Entry], int | None]:
    """Collects the unconsumed named signals and cancel signals, which carry over to the next run.

    Returns those signals and the journal index of the first cancel signal among them, if any.
    """
    received = Counter[str | int]({**continuation.signals})
    received[notifications.CANCEL_SIGNAL] = max(continuation.cancels, earlier_cancels)
    pending: list[Entry] = []
    cancel_index = None
    for index, entry in enumerate(journal):
        if entry.type != T.SIGNAL_NOTIFICATION:
            continue
        message = pb.NotificationMessage.FromString(entry.payload)
        is_named = message.WhichOneof("id") == "signal_name"
        if not is_named and message.signal_idx != notifications.CANCEL_SIGNAL:
            continue  # an awakeable ends with its run
        name = message.signal_name if is_named else message.signal_idx
        received[name] -= 1
        if received[name] < 0:
            pending.append(entry)
            if not is_named and cancel_index is None:
                cancel_index = index
    return pending, cancel_index
