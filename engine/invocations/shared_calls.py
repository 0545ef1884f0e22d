"""Tracks which calls share a unique, debounced or batched invocation.

A call that joins an existing invocation has no row of its own in ``invocations``, so the ``joined``
table maps the call's ID to that invocation. An entry is valid for exactly as long as the invocation
exists. Stale entries are deleted later by timers, so that purging an invocation takes constant time
however many calls it had.
"""

from hashlib import blake2b

from msgspec.structs import replace

from perdure.core.ids import INVOCATION_ID_BYTES, InvocationId, parse_invocation_id
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.apply_version import ACCOUNTED_CALLS
from perdure.engine.commands.commands import Invoke
from perdure.engine.invocations.transition_types import Removal, RerunHandover, Termination
from perdure.engine.tables.calls import (
    CALLER,
    REPEATED,
    SUMMARY,
    CallSummary,
    HandlerCall,
    Mark,
)
from perdure.engine.tables.coalescing import CoalescingOptions
from perdure.engine.tables.invocations import FROM_SERVICES, Completed, Spec
from perdure.engine.tables.journal import Entry
from perdure.engine.tables.keys import PARTITION_KEY_BYTES
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.timers import TimerKind
from perdure.engine.tables.unique import OnConflict
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType

# The minimum interval between checks of an unfinished invocation's entry, to limit log writes.
_RECHECK_MS_MIN = 3_600_000
_LSN_BYTES = 8


def record_call(
    context: ApplyContext,
    command: Invoke,
    options: CoalescingOptions,
    invocation: InvocationId,
    input_number: bytes = b"",
) -> None:
    """Records that a call has created or joined a shared invocation.

    The record is used to detect duplicates of the call, and by bulk retries. ``input_number`` is
    the suffix of the call's row in ``coalesced_inputs``, if it has one.
    """
    store, is_first = context.store, invocation == command.id
    if store.apply_version < ACCOUNTED_CALLS:
        # A unique invocation leaves no row if it is replaced before it starts.
        if options.repeatable_ms and (options.on_conflict or not is_first):
            store.joined.put(command.id, invocation)
            _expire_after(context, command.id, options.repeatable_ms)
        return
    summary = find_summary(store, invocation)
    if is_first:
        is_replacing, superseded = options.on_conflict == OnConflict.REPLACE, None
        if options.on_conflict:
            superseded = _set_latest(context, invocation, options.group, is_replacing)
        summary = CallSummary(context.lsn, False, is_replacing, superseded)
        store.calls.put(invocation, SUMMARY, summary)
    elif options.repeatable_ms:
        store.joined.put(command.id, InvocationId(invocation + _generation(store, invocation)))
        _expire_after(context, command.id, options.repeatable_ms)
    if summary is None:
        return
    caller = command.source.invocation if command.source.kind in FROM_SERVICES else None
    if caller is not None and options.notified is not None and command.idempotency_key is None:
        call = HandlerCall(command.id, caller, options.notified.accepted_lsn)
        store.calls.put(invocation, CALLER + (input_number or command.id), call)
    elif not summary.has_other_calls:
        store.calls.put(invocation, SUMMARY, replace(summary, has_other_calls=True))


def find_joined(store: PartitionStore, call: InvocationId) -> InvocationId | None:
    """Returns the invocation that a call has joined, or None if it is unknown or was deleted.

    If the result is None, a call with the same id is treated as new rather than as a duplicate.
    """
    entry = store.joined.get(call)
    if entry is None or store.apply_version < ACCOUNTED_CALLS:
        return entry
    invocation = InvocationId(entry[:INVOCATION_ID_BYTES])
    exists = store.invocations.get(invocation) is not None
    return invocation if exists and entry == invocation + _generation(store, invocation) else None


def expire_call(context: ApplyContext, call: InvocationId) -> None:
    """Forgets which shared invocation a call has joined, once that invocation has been deleted.

    This runs when the call's timer fires. If the invocation still exists, the timer is set again.
    """
    store = context.store
    invocation = find_joined(store, call) if store.apply_version >= ACCOUNTED_CALLS else None
    row = store.invocations.get(invocation) if invocation is not None else None
    if row is None:
        store.joined.delete(call)
        return
    retention_ms = row.spec.completion_retention_ms
    if isinstance(row, Completed):
        # The extra millisecond orders this timer after the one that purges the invocation.
        remaining_ms = max(row.completed_at_ms + retention_ms - context.now_ms, 0)
        _expire_after(context, call, remaining_ms + 1)
    else:
        _expire_after(context, call, max(retention_ms, _RECHECK_MS_MIN))


def forget_unless_retained(end: Termination) -> None:
    """Forgets which calls shared an ending invocation, unless the invocation is retained."""
    if not end.is_retained:
        _forget(end.context, end.id, end.spec)


def forget(removal: Removal) -> None:
    """Forgets which calls shared a deleted invocation, so their idempotency keys can be reused."""
    record = removal.record
    if record is not None and (record.progress.has_attachers or record.spec.run is not None):
        _forget(removal.context, removal.id, removal.spec)


def _forget(context: ApplyContext, invocation: InvocationId, spec: Spec) -> None:
    store = context.store
    if store.apply_version < ACCOUNTED_CALLS:
        return
    summary = find_summary(store, invocation)
    store.calls.clear(invocation)
    if not spec.unique or summary is None:
        return
    key = _latest_key(invocation, spec.unique)
    if store.joined.get(key) not in (invocation, None):
        return
    store.joined.delete(key)
    # A call that a pool has rejected never existed, so it has superseded nothing.
    previous = summary.superseded if context.refusal is not None else None
    if previous is not None and store.invocations.get(previous) is not None:
        store.joined.put(key, previous)


def find_summary(store: PartitionStore, invocation: InvocationId) -> CallSummary | None:
    """Returns the summary of an invocation's calls, or None if they weren't recorded."""
    summary = store.calls.get(invocation, SUMMARY)
    return summary if isinstance(summary, CallSummary) else None


def is_superseded(store: PartitionStore, invocation: InvocationId, spec: Spec) -> bool:
    """Returns whether a newer invocation has since been accepted with the same unique key.

    This is tracked only for calls with the ``replace`` policy. For all others, the result is False.
    """
    summary = find_summary(store, invocation)
    if summary is None or not summary.is_replacing:
        return False
    return store.joined.get(_latest_key(invocation, spec.unique)) != invocation


def hand_over(rerun: RerunHandover) -> None:
    """Updates the ``calls`` table, which bulk retries rely on, when an invocation is rerun.

    If the rerun has the same id, this records which calls it will make again. If it has a new id
    and a unique key, it is recorded as the latest invocation with that key.
    """
    context, store = rerun.context, rerun.context.store
    if rerun.new_id == rerun.id:
        _record_repeated_calls(store, rerun.id, rerun.journal[rerun.command.cut :])
    elif rerun.spec.unique:  # The rerun becomes the latest invocation with this key.
        summary = find_summary(store, rerun.id)
        is_replacing = summary is not None and summary.is_replacing
        store.calls.put(rerun.new_id, SUMMARY, CallSummary(context.lsn, True, is_replacing))
        _set_latest(context, rerun.new_id, rerun.spec.unique, is_replacing)


def _record_repeated_calls(
    store: PartitionStore, invocation: InvocationId, discarded: list[Entry]
) -> None:
    """Records that a rerun will repeat the calls in the ``discarded`` journal entries.

    A rerun under the same id replaces the journal, so these calls disappear from it. They could
    then be mistaken for calls from before a ``continue_as_new``, which are never repeated.
    """
    store.calls.put(invocation, REPEATED, Mark())
    for entry in discarded:
        if (call := call_in(entry)) is not None:
            store.calls.put(invocation, REPEATED + call, Mark())


def call_in(entry: Entry) -> InvocationId | None:
    """Returns the callee ID in a journal entry, or None if it doesn't contain one.

    The ID is found in call commands, and in the completions that report a callee's invocation ID.
    """
    if entry.call is not None:
        return entry.call.child
    if entry.type != MessageType.CALL_INVOCATION_ID_COMPLETION:
        return None
    text = pb.NotificationMessage.FromString(entry.payload).invocation_id
    return parse_invocation_id(text) if text else None


def _generation(store: PartitionStore, invocation: InvocationId) -> bytes:
    """Returns bytes that tell an invocation apart from earlier ones that had the same ID.

    They encode the LSN at which it was accepted, and are empty if that wasn't recorded.
    """
    summary = find_summary(store, invocation)
    return summary.accepted_lsn.to_bytes(_LSN_BYTES) if summary and summary.accepted_lsn else b""


def _expire_after(context: ApplyContext, call: InvocationId, delay_ms: int) -> None:
    context.set_shared_timer(context.now_ms + delay_ms, TimerKind.FORGET_CALL, call, context.lsn)


def _set_latest(
    context: ApplyContext, invocation: InvocationId, unique_key: bytes, is_replacing: bool
) -> InvocationId | None:
    """Records the latest invocation for a unique key, and returns the previous one, if any.

    Only the ``replace`` policy is tracked. With any other policy, the key's entry is deleted.
    """
    joined, key = context.store.joined, _latest_key(invocation, unique_key)
    previous = joined.get(key)
    if is_replacing:
        joined.put(key, invocation)
    elif previous is not None:
        joined.delete(key)
    return previous


def _latest_key(invocation: InvocationId, unique_key: bytes) -> InvocationId:
    """Returns the key of the ``joined`` row that stores a unique key's latest invocation.

    ``invocation`` only supplies the partition key.
    """
    digest = blake2b(unique_key, digest_size=INVOCATION_ID_BYTES - PARTITION_KEY_BYTES).digest()
    return InvocationId(invocation[:PARTITION_KEY_BYTES] + digest)
