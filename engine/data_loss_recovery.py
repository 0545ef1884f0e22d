"""Reconciles partitions after one of them has lost its most recent records.

An operator can close a log whose tail is lost (``perdure log unsafe-close``). The partition then
continues from an earlier state, and has forgotten some of the messages that it sent and
acknowledged. Recovery has three parts:

- The partition moves to a new range of message numbers, called an *era*.
- Receivers skip any gap in the message numbers that the loss explains.
- All partitions request a result again if the call or the response may have been lost.

An era's first number is derived from the epoch of the loss. DESIGN.md describes the protocol.
"""

from collections import Counter
from collections.abc import Iterable, Iterator

from perdure.core.errors import CallLost
from perdure.core.ids import (
    InvocationId,
    format_invocation_id,
    parse_invocation_id,
    partition_key_of,
    partition_of,
)
from perdure.core.invariant import invariant
from perdure.core.limits import OUTBOX_ERA_COUNT
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.actions import ScanLostCalls
from perdure.engine.commands.apply_version import LIFECYCLE, REBUILT_CALLS
from perdure.engine.commands.commands import (
    Attach,
    AttachWorkflow,
    Complete,
    DataLoss,
    Invoke,
    PeerDataLoss,
    RejoinSchedule,
    RequestResult,
    RequestResults,
    SkipMessages,
    Withdraw,
)
from perdure.engine.invocations import notifications, rerun_cleanup
from perdure.engine.invocations.accept import accept_call
from perdure.engine.invocations.admission import add_attacher
from perdure.engine.invocations.callers import encode_completion
from perdure.engine.invocations.coalesced_callers import invocation_of_call, reported_callee
from perdure.engine.invocations.completions import attach_workflow, awaits_results
from perdure.engine.invocations.journal_commands import (
    attach_target,
    make_child,
    without_cleanup_mark,
)
from perdure.engine.invocations.keyed_calls import make_withdrawal
from perdure.engine.invocations.repeated_starts import attach_or_refuse
from perdure.engine.invocations.workflow_uses import resolve_key
from perdure.engine.outcomes import ALREADY_INVOKED
from perdure.engine.pools.ticket_renewal import report_members
from perdure.engine.schedules import request_run_results
from perdure.engine.sources import forget_samples
from perdure.engine.tables.invocations import (
    CallerSink,
    Cancellation,
    CancelReason,
    Completed,
    Failure,
    HandlerKind,
    Inboxed,
    Spec,
    attacher_suffix,
    continued_at_ms,
    unless_archived,
    waiting_sink,
)
from perdure.engine.tables.journal import Entry, completion_suffix
from perdure.engine.tables.keys import outbox_key
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.schedules import is_schedule_address
from perdure.engine.tables.timers import (
    RESULT_REQUESTS,
    inbound_counter,
    outbox_counter,
    result_request_key,
)
from perdure.engine.tables.workflow_uses import ReusableKind
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType

_SCAN_COUNT = 1024
# ``apply`` writes this text to journals. Don't change it: replicas running different releases must
# write the same bytes (I-16).
_LOST = CallLost(
    "records of this call were lost with the disks that held them, and nobody knows its result: it "
    "may have run"
)
LOST = Failure(_LOST.http_status, str(_LOST))


# --- Message numbers ------------------------------------------------------------------------------


def renumber_messages(context: ApplyContext, command: DataLoss) -> None:
    """Starts recovery after this partition has lost log records.

    Advances the outgoing message numbers to an unused range, so that receivers don't mistake new
    messages for duplicates of lost ones. Also notifies the other partitions, and asks the leader
    to scan for missing results.
    """
    store = context.store
    if command.epoch <= store.lost_epoch:
        return
    store.lost_epoch, store.may_repeat = command.epoch, True
    for partition in range(context.partition_count):
        if partition != context.partition:
            store.sequences.put(outbox_counter(partition), command.epoch * OUTBOX_ERA_COUNT)
            store.sequences.put(result_request_key(partition), context.lsn)
            context.send_to_partition(partition, 0, PeerDataLoss(context.partition, False))
    forget_samples(context)
    report_members(context, context.partition)
    context.actions.append(ScanLostCalls())


def on_peer_data_loss(context: ApplyContext, command: PeerDataLoss) -> None:
    """Handles a report that another partition has lost log records.

    Unless the message is itself a reply (``is_answer``), this partition:

    - Replies, so that both partitions learn each other's current message numbers.
    - Registers its invocations with the sender's shared pools again.
    - Asks its leader to scan for missing results.
    """
    context.store.may_repeat = True
    forget_samples(context)
    if not command.is_answer:
        context.store.sequences.put(result_request_key(command.partition), context.lsn)
        context.send_to_partition(command.partition, 0, PeerDataLoss(context.partition, True))
        report_members(context, command.partition)
        context.actions.append(ScanLostCalls())


def may_skip(store: PartitionStore, partition: int, sequence: int) -> bool:
    """Returns whether data loss explains a gap in the messages from ``partition``.

    ``sequence`` is the message number at which the gap ends. A gap is expected in two cases:

    - This partition has lost records, and may have forgotten messages that it received.
    - The sender has lost records, and has moved to a new range of numbers (an *era*).
    """
    last = store.sequences.get(inbound_counter(partition)) or 0
    return store.lost_epoch > 0 or sequence // OUTBOX_ERA_COUNT > last // OUTBOX_ERA_COUNT


def skip_messages(context: ApplyContext, command: SkipMessages) -> None:
    """Marks another partition's lost messages as received, so that later ones can be applied."""
    counter = inbound_counter(command.partition)
    if command.sequence > (context.store.sequences.get(counter) or 0):
        invariant(
            may_skip(context.store, command.partition, command.sequence),
            "without a loss, messages are dense (I-17)",
            source=command.partition,
            skipped=command.sequence,
        )
        context.store.sequences.put(counter, command.sequence)


def trim_eras(context: ApplyContext, partition: int, below: int) -> None:
    """Deletes the outbox messages for ``partition`` with numbers less than ``below``.

    Unlike normal trimming, this also reaches messages from before a data loss. A loss leaves a gap
    in the numbers, and normal trimming works backwards and stops at the first gap.
    """
    outbox, upper = context.store.outbox, outbox_key(partition, below)
    lower = outbox_key(partition, 0)
    while rows := outbox.scan(lower, _SCAN_COUNT):
        for key, _ in rows:
            if key >= upper:
                return
            outbox.delete(key)
        lower = outbox.after(rows[-1][0])


# --- Missing results ------------------------------------------------------------------------------


def partitions_to_query(store: PartitionStore, partition_count: int) -> dict[int, int]:
    """Returns the partitions that must be asked to resend results after data loss.

    The result maps each of them to the LSN at which the local partition learned of the loss.
    """
    rows = store.sequences.scan(RESULT_REQUESTS, partition_count)
    size = len(RESULT_REQUESTS)
    return {int.from_bytes(key[size:]): lsn for key, lsn in rows if key.startswith(RESULT_REQUESTS)}


def request_results(context: ApplyContext, command: RequestResults) -> None:
    """Requests any results that the callers in ``command.ids`` may have missed due to data loss.

    Then marks the losses that were known at ``command.done_lsn`` as handled, which removes them
    from ``partitions_to_query``.
    """
    partitions = partitions_to_query(context.store, context.partition_count)
    for caller in command.ids:
        for message in _requests_of(context, caller):
            key = partition_key_of(message.id)
            if partition_of(key, context.partition_count) in partitions:
                context.send(message.id, message)
    for partition, lsn in partitions.items():
        if lsn <= command.done_lsn:
            context.store.sequences.delete(result_request_key(partition))


def _requests_of(
    context: ApplyContext, caller: InvocationId
) -> Iterable[RequestResult | Attach | RejoinSchedule | Withdraw]:
    """Returns a request for each result that an invocation or schedule is waiting for.

    The cancellations of those calls follow, because they may have been lost too.
    """
    if is_schedule_address(caller):
        return request_run_results(context, caller)
    row = context.store.invocations.get(caller)
    if not awaits_results(row):
        return ()
    journal = [entry for _, entry in context.store.journal.scan(caller)]
    cancellation = None if isinstance(row, Inboxed) else row.progress.cancellation
    requests = list(_missing_results(context, caller, row.spec, journal, cancellation))
    if context.store.apply_version < REBUILT_CALLS:
        return requests
    cancelled = _cancelled_callees(journal)
    is_awaited = cancellation is not None and cancellation.is_awaited
    withdrawals = [
        make_withdrawal(request.id, caller, row.spec, CancelReason.PARENT, is_awaited)
        for request in requests
        if request.id in cancelled and request.sink.type == MessageType.CALL_COMPLETION
    ]
    return [
        *rerun_cleanup.repeat_requests(context.store, caller, row.spec),
        *requests,
        *withdrawals,
    ]


def _cancelled_callees(journal: list[Entry]) -> set[InvocationId]:
    """Returns the invocations whose calls in ``journal`` have all been cancelled.

    Unique, debounced and batched calls are omitted, because a rebuilt one may join a different
    invocation.
    """
    calls, cancels = Counter[InvocationId](), Counter[InvocationId]()
    for entry in journal:
        if entry.type == MessageType.CALL_COMMAND and entry.call and entry.call.coalescing is None:
            calls[entry.call.child] += 1
        elif entry.type == MessageType.SEND_SIGNAL_COMMAND:
            signal = pb.SendSignalCommandMessage.FromString(entry.payload)
            target = parse_invocation_id(signal.target_invocation_id)
            if signal.idx == notifications.CANCEL_SIGNAL and cancels[target] < calls[target]:
                cancels[target] += 1
    return {callee for callee, count in calls.items() if cancels[callee] == count}


def handle_result_request(context: ApplyContext, command: RequestResult) -> None:
    """Answers a repeated request for a result after data loss.

    If the invocation itself was lost, recreates it from ``command.call``, or sends the caller a
    failure if that field is None.
    """
    row, sink = context.store.invocations.get(command.id), command.sink
    if sink.type == MessageType.CALL_INVOCATION_ID_COMPLETION:
        payload = notifications.invocation_id(sink.completion_id, format_invocation_id(command.id))
        context.send(sink.caller, Complete(sink, payload, False))
        return
    if row is not None and not _was_called_by(row.spec, sink):
        row = unless_archived(row)
    is_call = sink.type == MessageType.CALL_COMPLETION
    if row is None and not is_call and resolve_key(context.store, command.id) is not None:
        attach_workflow(context, AttachWorkflow(command.id, sink, command.wait))
        return
    match row:
        case None if command.call is not None:
            accept_call(context, command.call)
        case None:
            context.send(sink.caller, encode_completion(sink, LOST))
        case _ if is_call and _is_run_of_another(row.spec, command):
            if command.call is None:
                context.send(sink.caller, encode_completion(sink, ALREADY_INVOKED))
            else:
                attach_or_refuse(context, command.id, row.spec.source, command.call.source, sink)
        case Completed():
            result = context.store.results.get(command.id)
            completion = encode_completion(
                sink, result if result is not None else LOST, row.outcome
            )
            context.send(sink.caller, completion)
        case _ if not command.wait:
            payload = notifications.void(sink.completion_id)
            context.send(sink.caller, Complete(sink, payload, False))
        case _ if command.call is not None and not _has_input(context, command.call, command.id):
            accept_call(context, command.call)
        case _ if waiting_sink(row.spec) != sink:
            add_attacher(context, command.id, row, sink)
        case _:
            pass  # the caller gets the result when the invocation ends


def _was_called_by(spec: Spec, sink: CallerSink) -> bool:
    """Returns whether ``sink`` is the address of the call that created an invocation.

    That call is owed its result even if the invocation is archived, and must not run again.
    """
    if spec.sink is None or not continued_at_ms(spec):
        return spec.sink == sink
    # A caller that has continued too is in a later run.
    return (spec.sink.caller, spec.sink.completion_id) == (sink.caller, sink.completion_id)


def _has_input(context: ApplyContext, call: Invoke, callee: InvocationId) -> bool:
    """Returns whether ``callee`` has received the input of ``call``.

    Only a shared invocation can lack the input. This happens if the invocation was lost, and a
    different call then recreated it.
    """
    if call.coalescing is None or call.sink is None:
        return True
    if context.store.apply_version >= LIFECYCLE:  # the caller's earlier runs have their own rows
        return any(sink == call.sink for _, sink in context.store.attachers.scan(callee))
    suffix = attacher_suffix(call.sink.caller, call.sink.completion_id)
    return context.store.attachers.get(callee, suffix) is not None


def _is_run_of_another(spec: Spec, request: RequestResult) -> bool:
    """Returns whether ``spec`` describes a workflow that was started by a different call."""
    if spec.target.kind != HandlerKind.WORKFLOW_RUN or spec.sink == request.sink:
        return False
    return request.call is None or request.call.target.kind != ReusableKind.START


def _missing_results(
    context: ApplyContext,
    caller: InvocationId,
    spec: Spec,
    journal: list[Entry],
    cancellation: Cancellation | None,
) -> Iterator[RequestResult | Attach]:
    """Yields a request for each result that ``caller`` is still waiting for."""
    cleanup_index = _cleanup_index(journal, cancellation)
    for index, entry in enumerate(journal):
        for request in (
            _result_request(context, caller, spec, entry, index >= cleanup_index),
            _id_request(caller, spec, entry),
        ):
            if request is not None:
                suffix = completion_suffix(request.sink.completion_id)
                if context.store.notifications.get(caller, suffix) is None:
                    yield request


def _cleanup_index(journal: list[Entry], cancellation: Cancellation | None) -> int:
    """Returns the index from which the entries were recorded by a cancelled invocation."""
    if cancellation is None:
        return len(journal)
    for index, entry in enumerate(journal):
        is_simultaneous = entry.appended_at_ms == cancellation.requested_at_ms
        if is_simultaneous and notifications.is_cancel_signal(entry):
            return index
    return 0  # An earlier run received the signal, and continued as new.


def _result_request(
    context: ApplyContext, caller: InvocationId, spec: Spec, entry: Entry, is_cancelled: bool
) -> RequestResult | Attach | None:
    version = context.store.apply_version
    match entry.type:
        case MessageType.CALL_COMMAND:
            call = pb.CallCommandMessage.FromString(entry.payload)
            sink = _sink(caller, spec, call.result_completion_id, MessageType.CALL_COMPLETION)
            id_completion = call.invocation_id_notification_idx
            if entry.call is None:  # an earlier run made the call, and this one has attached to it
                callee = reported_callee(context.store, caller, id_completion)
                return None if callee is None else Attach(callee, sink, True)
            child = make_child(caller, spec, entry.call, call, is_cancelled, version)
            if version < REBUILT_CALLS:
                child = without_cleanup_mark(child)
            known = invocation_of_call(context.store, caller, entry.call, id_completion)
            callee = known or child.id
            # If this partition has lost records, the call may have ended and been deleted since.
            # Then it must not run again.
            return RequestResult(
                callee, sink, wait=True, call=None if context.store.lost_epoch else child
            )
        case MessageType.ATTACH_INVOCATION_COMMAND:
            attach = pb.AttachInvocationCommandMessage.FromString(entry.payload)
            kind = MessageType.ATTACH_INVOCATION_COMPLETION
            sink = _sink(caller, spec, attach.result_completion_id, kind)
            return RequestResult(attach_target(attach, version), sink, wait=True, call=None)
        case MessageType.GET_INVOCATION_OUTPUT_COMMAND:
            output = pb.GetInvocationOutputCommandMessage.FromString(entry.payload)
            kind = MessageType.GET_INVOCATION_OUTPUT_COMPLETION
            sink = _sink(caller, spec, output.result_completion_id, kind)
            return RequestResult(attach_target(output, version), sink, wait=False, call=None)
        case _:
            return None


def _id_request(caller: InvocationId, spec: Spec, entry: Entry) -> RequestResult | None:
    """Builds a request that unblocks a caller waiting to learn which invocation its call joined.

    The message with that invocation's ID may have been lost, so the reply supplies the call's ID as
    a fallback. If the original message survived, it arrives first and takes precedence.

    Returns None unless ``entry`` records a call with debouncing, batching or a unique key.
    """
    if entry.call is None or entry.call.coalescing is None:
        return None
    is_call = entry.type == MessageType.CALL_COMMAND
    kind = pb.CallCommandMessage if is_call else pb.OneWayCallCommandMessage
    completion_id = kind.FromString(entry.payload).invocation_id_notification_idx
    sink = _sink(caller, spec, completion_id, MessageType.CALL_INVOCATION_ID_COMPLETION)
    return RequestResult(entry.call.child, sink, wait=False, call=None)


def _sink(caller: InvocationId, spec: Spec, completion_id: int, kind: MessageType) -> CallerSink:
    return CallerSink(caller, spec.accepted_lsn, completion_id, kind)
