"""Continues an invocation as new: another run under the same id, with an empty journal.

The invocation stays Invoked, so it keeps its callers, its lock and its places in pools. The new
``accepted_lsn`` makes the engine ignore completions and timers of the run that has ended.
"""

from collections import Counter

import msgspec

from perdure.core.hashing import random_seed_of_run
from perdure.core.ids import InvocationId
from perdure.engine.apply_context import ApplyContext
from perdure.engine.invocations import notifications
from perdure.engine.invocations.admission import first_progress
from perdure.engine.invocations.invocation_streams import hand_over_streams
from perdure.engine.invocations.journal_writer import run_session
from perdure.engine.invocations.lifecycle import finish
from perdure.engine.invocations.runs import write_journal
from perdure.engine.outcomes import CANCELED
from perdure.engine.tables.invocations import Invoked, Prefix, Progress, Status
from perdure.engine.tables.journal import Entry
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType as T
from perdure.proto.runs import Continuation, Run


def continue_as_new(
    context: ApplyContext,
    target: InvocationId,
    row: Invoked,
    progress: Progress,
    continuation: Continuation,
    value: bytes,
) -> None:
    """Starts the next run on the latest deployment. ``value`` is its input."""
    store, old = context.store, row.spec
    journal = [entry for _, entry in store.journal.scan(target)]
    signals, cancel_index = _pending_signals(journal, continuation)
    if cancel_index is not None and old.prefix and cancel_index < old.prefix.journal_length:
        # The handler never waited in this run, so it might never notice the cancellation.
        finish(context, target, old, progress, CANCELED)
        return
    first = pb.InputCommandMessage.FromString(journal[0].payload)
    first.value.content = value
    entries = [Entry(T.INPUT_COMMAND, first.SerializeToString(), context.now_ms), *signals]
    seed = random_seed_of_run(target, old.random_seed + context.lsn)
    number = old.run.number + 1 if old.run is not None else 1
    spec = msgspec.structs.replace(
        old,
        accepted_lsn=context.lsn,
        prefix=Prefix(len(entries), 1, None, target, progress.host),
        random_seed=seed,
        run=Run(number, seed, continuation.last_awakeable, (), continuation.declared_input),
    )
    store.journal.clear(target)
    store.notifications.clear(target)
    store.events.clear(target)
    write_journal(context, target, entries)
    if progress.has_attachers:
        hand_over_streams(context, target, old.accepted_lsn)
    fresh = first_progress(spec, progress.has_attachers, context.now_ms)
    run_session(context, target, Invoked(spec, fresh, context.lsn, row.is_pausing), Status.INVOKED)


def _pending_signals(
    journal: list[Entry], continuation: Continuation
) -> tuple[list[Entry], int | None]:
    """Returns the signals that the handler hasn't received, and the index of the first cancel."""
    received = Counter[str | int]({**continuation.signals})
    received[notifications.CANCEL_SIGNAL] = continuation.cancels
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
