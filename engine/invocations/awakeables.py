"""Keeps awakeables working across reruns.

An awakeable's ID names the invocation that created it. A rerun doesn't repeat the step that handed
out this ID, so the result is still addressed to the original invocation. This module forwards such
results to existing reruns, and saves them for future ones if the original has ended. Named signals
to a failed invocation are saved in the same way, but only for a run that keeps its identity.
"""

import msgspec

from perdure.core.ids import InvocationId
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.apply_version import KEPT_IDENTITY, LIFECYCLE
from perdure.engine.commands.commands import Signal
from perdure.engine.invocations.notifications import FIRST_AWAKEABLE
from perdure.engine.invocations.transition_types import (
    ContinueHandover,
    Removal,
    RerunHandover,
    Termination,
)
from perdure.engine.tables.invocations import Completed, HandlerKind, Spec
from perdure.engine.tables.journal import Entry
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto.frames import MessageType
from perdure.proto.runs import Run

# Starts the key suffix of a named signal, which is also longer than an awakeable's.
_NAMED = b"\xff"
_AWAKEABLE_SUFFIX_BYTES = 4


def reruns_awaiting(store: PartitionStore, signal: Signal) -> list[InvocationId]:
    """Returns the reruns to which an awakeable's result must be forwarded.

    These are the reruns that inherited awakeables from the target of ``signal``. The list is empty
    if the signal isn't an awakeable's result.
    """
    if signal.index is None or signal.index < FIRST_AWAKEABLE:
        return []
    return [InvocationId(rerun) for rerun, _ in store.awakeable_forwards.scan(signal.id)]


def keep_late(context: ApplyContext, target: InvocationId, row: Completed, signal: Signal) -> None:
    """Saves an awakeable's result or a named signal for a future run of a completed invocation.

    The first result for each awakeable wins. If the journal is gone, the invocation can't be rerun,
    so nothing is saved.
    """
    store = context.store
    if not row.progress.journal_length or store.apply_version < LIFECYCLE:
        return
    if signal.index is None:
        if row.is_success or row.rerun_as is not None or store.apply_version < KEPT_IDENTITY:
            return
        suffix = _NAMED + context.lsn.to_bytes(8) + index_suffix(context.late_signal_count)
        context.late_signal_count += 1
    else:
        suffix = index_suffix(signal.index)
        if signal.index < FIRST_AWAKEABLE or store.late_awakeables.get(target, suffix) is not None:
            return
    entry = Entry(MessageType.SIGNAL_NOTIFICATION, signal.payload, context.now_ms)
    store.late_awakeables.put(target, suffix, entry, len(signal.payload))


def drop_all(handover: ContinueHandover) -> None:
    """Abandons the old run's awakeables on ``continue_as_new``.

    The new run numbers its awakeables from where the old run left off, so a late result for an old
    awakeable can't complete a new one.
    """
    _stop_forwarding(handover.context.store, handover.id, handover.row.spec)
    handover.set_run(last_awakeable=handover.continuation.last_awakeable)


def keep_retained(rerun: RerunHandover) -> None:
    """Lets a rerun inherit the awakeables in its retained journal entries, if the SDK supports it.

    The rerun receives any results that arrived after the original run ended. If it has a new ID,
    future results are forwarded to it.
    """
    store = rerun.context.store
    # Other SDKs restart their numbering, so an old result could complete a new awakeable.
    keeps = rerun.command.keeps_awakeables and rerun.last_command > 0
    if rerun.keeps_identity:  # Nothing is discarded, so every SDK arrives at the same numbers.
        rows = store.late_awakeables.scan(rerun.id)
        late = (entry for _, entry in rows if entry.type == MessageType.SIGNAL_NOTIFICATION)
        rerun.entries += sorted(late, key=lambda entry: entry.appended_at_ms)
    elif keeps:
        rows = store.late_awakeables.scan(rerun.id)
        rerun.entries += (entry for key, entry in rows if len(key) == _AWAKEABLE_SUFFIX_BYTES)
    if rerun.new_id == rerun.id:
        store.late_awakeables.clear(rerun.id)
        _stop_forwarding(store, rerun.id, rerun.row.spec)
    # The SDK takes a named invocation as the sign that other calls may have changed the object.
    has_released_lock = rerun.keeps_identity and rerun.spec.target.kind == HandlerKind.EXCLUSIVE
    if keeps and (rerun.new_id != rerun.id or has_released_lock):
        parts = (
            msgspec.structs.replace(part, invocation=part.invocation or rerun.id)
            for part in rerun.run.retained
        )
        rerun.set_run(retained=tuple(parts))
    for original in _originals(rerun.run):
        if original != rerun.new_id:
            store.awakeable_forwards.put(original, rerun.new_id, 0)


def drop_with_journal(end: Termination) -> None:
    """Stops forwarding awakeable results to an ending invocation, unless its journal is retained.

    Without a journal, the invocation can't be rerun, so the results would never be used.
    """
    if not end.progress.journal_length:
        _stop_forwarding(end.context.store, end.id, end.spec)


def delete(removal: Removal) -> None:
    """Discards a deleted invocation's saved signals and results, and stops forwarding to it."""
    store = removal.context.store
    if not store.late_awakeables.is_empty(removal.id):
        store.late_awakeables.clear(removal.id)
    _stop_forwarding(store, removal.id, removal.spec)


def _stop_forwarding(store: PartitionStore, target: InvocationId, spec: Spec) -> None:
    for original in _originals(spec.run) if spec.run is not None else ():
        store.awakeable_forwards.delete(original, target)


def _originals(run: Run) -> list[bytes]:
    return [part.invocation for part in run.retained if part.invocation]
