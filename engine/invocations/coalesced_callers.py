"""Detaches individual callers from a shared invocation.

When a handler is cancelled, its SDK sends the cancel signal to every callee. However, other callers
may still need a debounced, batched or unique callee, so the handler leaves the shared invocation
instead of cancelling it. The invocation ends when its last caller has left.
"""

from perdure.core.ids import InvocationId, parse_invocation_id
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.apply_version import LIFECYCLE, RUNS
from perdure.engine.commands.commands import Complete, LeaveInvocation
from perdure.engine.invocations.callers import encode_completion
from perdure.engine.invocations.cancellation import cancel, kill
from perdure.engine.invocations.coalescing import take_out
from perdure.engine.outcomes import CANCELED
from perdure.engine.tables.invocations import CallerSink, CancelReason, Scheduled
from perdure.engine.tables.journal import (
    CallInfo,
    completion_suffix,
    joined_suffix,
    unpack_notification,
)
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType

_CALL = MessageType.CALL_COMPLETION


def note_joined(context: ApplyContext, command: Complete) -> None:
    """Records that a handler's call has joined a shared invocation.

    This lets a later cancellation withdraw the handler's calls without affecting other callers.
    """
    message = pb.NotificationMessage.FromString(command.payload)
    shared = parse_invocation_id(message.invocation_id)
    known, suffix = context.store.notifications, joined_suffix(shared)
    if known.get(command.sink.caller, suffix) is None:
        known.put(command.sink.caller, suffix, 0)


def invocation_of_call(
    store: PartitionStore, caller: InvocationId, info: CallInfo, id_completion: int
) -> InvocationId | None:
    """Returns the id of the invocation that handles a call.

    For a debounced, batched or unique call, the id arrives later, in the completion numbered
    ``id_completion``. Until then, the result is None.
    """
    return info.child if info.coalescing is None else reported_callee(store, caller, id_completion)


def reported_callee(
    store: PartitionStore, caller: InvocationId, id_completion: int
) -> InvocationId | None:
    """Looks up a callee's invocation id in the caller's journal.

    ``id_completion`` identifies the completion that carries the id. Returns None if that completion
    hasn't arrived yet.
    """
    known = store.notifications.get(caller, completion_suffix(id_completion))
    if known is None:
        return None
    entry = store.journal.get(caller, index_suffix(unpack_notification(known)[0]))
    assert entry is not None
    return parse_invocation_id(pb.NotificationMessage.FromString(entry.payload).invocation_id)


def leave_invocation(context: ApplyContext, command: LeaveInvocation) -> None:
    """Withdraws a handler's calls from a shared invocation, or stops it if it has no other calls.

    In that case, the invocation is killed if the handler was killed, and cancelled otherwise.
    """
    store, shared = context.store, command.id
    calls = {suffix: sink for suffix, sink in store.attachers.scan(shared) if not sink.is_observer}
    is_killed = not command.cancel_count and not command.first_discarded
    leaving = _select_leaving(store, command, calls)
    if not leaving:
        return
    if len(leaving) == len(calls):
        if is_killed:
            kill(context, shared)
        else:
            cancel(context, shared, CancelReason.ABANDONED)
        return
    for suffix, sink in leaving.items():
        store.attachers.delete(shared, suffix)
        if sink.type == _CALL and not is_killed:
            context.send(sink.caller, encode_completion(sink, CANCELED))
    row = store.invocations.get(shared)
    if isinstance(row, Scheduled) and row.group:
        take_out(context, shared, row.group, {*leaving})


def _select_leaving(
    store: PartitionStore, command: LeaveInvocation, calls: dict[bytes, CallerSink]
) -> dict[bytes, CallerSink]:
    """Returns the subset of ``calls`` that ``command`` withdraws from a shared invocation.

    A kill withdraws all of the handler's calls, and a rerun withdraws those that it discards.
    From apply version 7, calls made before ``continue_as_new`` are exempt in every case.

    Cancellations withdraw the calls together, once there is one per call, because a cancellation
    doesn't say which call it is for. If the handler made both awaited and one-way calls, the
    one-way calls remain, because a cancelled handler only cancels the calls that it awaits.
    """
    own = {suffix: sink for suffix, sink in calls.items() if sink.caller == command.caller}
    since_lsn = command.since_lsn if store.apply_version >= LIFECYCLE else 0
    if own and command.cancel_count and not since_lsn and store.apply_version >= RUNS:
        since_lsn = max(sink.accepted_lsn for sink in own.values())
    own = {
        suffix: sink
        for suffix, sink in own.items()
        if sink.accepted_lsn >= since_lsn and sink.completion_id >= command.first_discarded
    }
    if not command.cancel_count:
        return own
    leaving = {suffix: sink for suffix, sink in own.items() if sink.type == _CALL} or own
    return leaving if command.cancel_count >= len(leaving) else {}
