"""Finds a run's child invocations, and kills, cancels or detaches them when the run ends."""

from collections.abc import Iterable, Iterator, Sequence

import msgspec

from perdure.core.ids import InvocationId, parse_invocation_id
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.apply_version import (
    CALL_OWNERSHIP,
    COMPLETE_ERASURE,
    RERUNS_AWAIT_CLEANUP,
)
from perdure.engine.commands.commands import Cancel, Kill, LeaveInvocation
from perdure.engine.invocations.keyed_calls import is_keyed, make_withdrawal
from perdure.engine.invocations.notifications import CANCEL_SIGNAL
from perdure.engine.invocations.transition_types import ContinueHandover, RerunHandover, Termination
from perdure.engine.outcomes import ERASED
from perdure.engine.tables.invocations import (
    CancelReason,
    Completed,
    HandlerKind,
    Progress,
    Spec,
    origin_of,
)
from perdure.engine.tables.journal import CallInfo, Entry, completion_suffix, parse_joined_suffix
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.workflow_uses import handler_kind
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType as T


class RecordedCall(msgspec.Struct, frozen=True):
    """A call or send in a journal. ``result`` is None for a send and for an unfinished call."""

    index: int
    callee: InvocationId
    target: str
    is_send: bool
    has_idempotency_key: bool
    result: pb.NotificationMessage | None


def children(
    context: ApplyContext, target: InvocationId, progress: Progress
) -> Iterator[InvocationId]:
    """Yields the ids of the invocations that ``target`` has called.

    One-way calls are included. Debounced, batched and unique calls are omitted, because their
    invocations may have other callers.
    """
    return (call.child for _, call in _direct_calls(context.store, target, progress))


def _direct_calls(
    store: PartitionStore, target: InvocationId, progress: Progress
) -> Iterator[tuple[Entry, CallInfo]]:
    for index in range(1, progress.journal_length):
        entry = store.journal.get(target, index_suffix(index))
        if entry is not None and entry.call is not None and entry.call.coalescing is None:
            yield entry, entry.call


def joined_invocations(context: ApplyContext, target: InvocationId) -> list[InvocationId]:
    """Returns the debounced, batched and unique invocations that ``target`` has called."""
    rows = context.store.notifications.scan(target)
    return [shared for suffix, _ in rows if (shared := parse_joined_suffix(suffix)) is not None]


def callees(entries: Iterable[Entry]) -> dict[int, InvocationId]:
    """Returns the callee ids reported in the given journal entries, keyed by completion id."""
    reports = (entry for entry in entries if entry.type == T.CALL_INVOCATION_ID_COMPLETION)
    messages = (pb.NotificationMessage.FromString(entry.payload) for entry in reports)
    return {
        message.completion_id: parse_invocation_id(message.invocation_id)
        for message in messages
        if message.invocation_id
    }


def calls_in(journal: Sequence[Entry]) -> Iterator[RecordedCall]:
    """Yields the calls and sends whose callee is known, including those kept from earlier runs."""
    called = callees(journal)
    payloads = (entry.payload for entry in journal if entry.type == T.CALL_COMPLETION)
    results = {
        each.completion_id: each for each in map(pb.NotificationMessage.FromString, payloads)
    }
    for index, entry in enumerate(journal):
        call: pb.CallCommandMessage | pb.OneWayCallCommandMessage
        if is_send := entry.type == T.ONE_WAY_CALL_COMMAND:
            call, result = pb.OneWayCallCommandMessage.FromString(entry.payload), None
        elif entry.type == T.CALL_COMMAND:
            call = pb.CallCommandMessage.FromString(entry.payload)
            result = results.get(call.result_completion_id)
        else:
            continue
        if (callee := called.get(call.invocation_id_notification_idx)) is not None:
            target = "/".join(filter(None, (call.service_name, call.key, call.handler_name)))
            has_key = call.HasField("idempotency_key")
            yield RecordedCall(index, callee, target, is_send, has_key, result)


def unfinished_cancelled_calls(store: PartitionStore, target: InvocationId) -> tuple[int, ...]:
    """Returns the completion ids of a run's cancelled calls that are still awaiting results."""
    journal = [entry for _, entry in store.journal.scan(target)]
    signals = (
        pb.SendSignalCommandMessage.FromString(entry.payload)
        for entry in journal
        if entry.type == T.SEND_SIGNAL_COMMAND
    )
    cancelled = {
        parse_invocation_id(signal.target_invocation_id)
        for signal in signals
        if signal.idx == CANCEL_SIGNAL
    }
    called = callees(journal)
    calls = (
        pb.CallCommandMessage.FromString(entry.payload)
        for entry in journal
        if entry.type == T.CALL_COMMAND
    )
    return tuple(
        call.result_completion_id
        for call in calls
        if called.get(call.invocation_id_notification_idx) in cancelled
        and store.notifications.get(target, completion_suffix(call.result_completion_id)) is None
    )


def first_own_lsn(spec: Spec) -> int:
    """Returns the LSN of the oldest run whose calls belong to the current run.

    This is the current run's own ``accepted_lsn``, unless it is a rerun that has inherited calls.
    """
    adopted = spec.prefix.adopted if spec.prefix is not None else ()
    return adopted[0][0] if adopted else spec.accepted_lsn


def kill_all(end: Termination) -> None:
    """Kills the children of a killed invocation, and withdraws its calls to shared invocations.

    Shared invocations aren't killed outright, because they may have other callers. The SDK is
    responsible for propagating cancellations, and ``erasure.py`` for propagating erasures.
    """
    context, is_erased = end.context, end.result is ERASED
    if end.progress.pin is None or (is_erased and context.store.apply_version >= COMPLETE_ERASURE):
        return
    for entry, call in () if is_erased else _direct_calls(context.store, end.id, end.progress):
        _kill_child(end, entry, call)
    for shared in joined_invocations(context, end.id):
        context.send(shared, LeaveInvocation(shared, end.id, 0, first_own_lsn(end.spec)))


def _kill_child(end: Termination, entry: Entry, call: CallInfo) -> None:
    context, store = end.context, end.context.store
    kind = pb.CallCommandMessage if entry.type == T.CALL_COMMAND else pb.OneWayCallCommandMessage
    message = kind.FromString(entry.payload)
    if store.apply_version < CALL_OWNERSHIP or not is_keyed(call, message):
        context.send(call.child, Kill(call.child))
    elif (
        isinstance(message, pb.OneWayCallCommandMessage)
        or store.notifications.get(end.id, completion_suffix(message.result_completion_id)) is None
    ):
        context.send(call.child, make_withdrawal(call.child, end.id, end.spec, None))


def detach(handover: ContinueHandover) -> None:
    """Detaches an invocation's children when it continues as new.

    Unfinished children keep running independently.
    """
    handover.set_run(origin=b"", origin_lsn=0)


def keep_or_cancel(rerun: RerunHandover) -> None:
    """Transfers an unfinished invocation's children to its rerun, or cancels them.

    The rerun inherits the children of the calls that it retains. It may make the other calls again,
    so their children are cancelled unless a repeated call could attach to them.
    """
    old = rerun.row.spec
    if rerun.attaches_to_workflows:
        rerun.set_run(
            origin=origin_of(rerun.id, old), origin_lsn=rerun.run.origin_lsn or old.accepted_lsn
        )
    if isinstance(rerun.row, Completed):
        return
    # Results that are already on their way are addressed to the old runs.
    runs = (*(old.prefix.adopted if old.prefix else ()), (old.accepted_lsn, rerun.last_completion))
    rerun.set_prefix(adopted=tuple((lsn, min(last, rerun.last_completion)) for lsn, last in runs))
    context = rerun.context
    is_awaited = context.store.apply_version >= RERUNS_AWAIT_CLEANUP
    for entry in rerun.journal[rerun.command.cut :]:
        if (child := _child_to_repeat(entry)) is not None:
            context.send(child, Cancel(child, CancelReason.PARENT, is_awaited))
    for shared in joined_invocations(context, rerun.id):
        leave = LeaveInvocation(shared, rerun.id, 0, first_own_lsn(old), rerun.last_completion + 1)
        context.send(shared, leave)


def _child_to_repeat(entry: Entry) -> InvocationId | None:
    """Returns the child to cancel when a rerun discards ``entry``, or None.

    A child is cancelled only if repeating the call would start a duplicate. Workflows, shared
    invocations and calls with an idempotency key are exempt, because the repeated call can
    attach to them.
    """
    if entry.call is None or handler_kind(entry.call.kind) == HandlerKind.WORKFLOW_RUN:
        return None
    kind = pb.CallCommandMessage if entry.type == T.CALL_COMMAND else pb.OneWayCallCommandMessage
    has_key = kind.FromString(entry.payload).HasField("idempotency_key")
    return None if has_key else entry.call.own_child
