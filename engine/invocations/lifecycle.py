"""Completes invocations, and applies operators' requests such as cancel, kill and pause.

``MATRIX`` in tests/engine/test_lifecycle.py lists the result of each request in each status.
"""

from collections.abc import Iterator

import msgspec

from perdure.core.ids import InvocationId
from perdure.core.invariant import InvariantViolation, invariant
from perdure.engine import hooks
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.actions import (
    AbortAttempt,
    CallDecided,
    CallRejected,
    FinishAttempt,
    InvocationEnded,
    OperatorResult,
    Rejected,
    StartAttempt,
    WorkflowDropped,
)
from perdure.engine.commands.apply_version import ALL_DROP_WORKFLOWS, RESULTS_HAVE_TYPES, RUNS
from perdure.engine.commands.commands import Complete, Kill, LeaveRun
from perdure.engine.commands.effects import End
from perdure.engine.commands.pool_commands import SlotDecision
from perdure.engine.invocations import notifications
from perdure.engine.invocations.admission import start
from perdure.engine.invocations.coalescing import forget_group
from perdure.engine.invocations.invocation_streams import close_streams, drop_streams
from perdure.engine.invocations.journal_writer import (
    JournalWriter,
    deliver_notification,
    start_session,
    update_indexes,
)
from perdure.engine.invocations.pools import leave_queue, retry_now, take_granted
from perdure.engine.objects import apply_mutation, drop_object
from perdure.engine.outcomes import (
    CANCELED,
    DEADLINE_EXCEEDED,
    ERASED,
    KILLED,
    QUEUE_FULL,
    outcome_of,
)
from perdure.engine.pools.queue import FREE
from perdure.engine.tables.invocations import (
    STATUS_OF,
    CallerSink,
    Completed,
    Failure,
    HandlerKind,
    Inboxed,
    Invoked,
    Paused,
    Pin,
    Progress,
    Queued,
    Result,
    Scheduled,
    Spec,
    Started,
    Status,
    Success,
    Suspended,
    lock_of,
    result_bytes,
)
from perdure.engine.tables.journal import AttemptFailure, EventKind, run_of_suffix, signal_suffix
from perdure.engine.tables.keys import index_suffix, sequence_suffix, timer_key
from perdure.engine.tables.objects import Lock, WaitingInvocation, WaitingMutation
from perdure.engine.tables.timers import TimerKind, deadline_key
from perdure.engine.tables.unique import KeyHolder
from perdure.proto.frames import MessageType
from perdure.proto.runs import ENDING_TAG, Continuation

_UNSTARTED = (Status.SCHEDULED, Status.INBOXED)


def finish(
    context: ApplyContext,
    target: InvocationId,
    spec: Spec,
    progress: Progress,
    result: Result,
    before: Status = Status.INVOKED,
) -> None:
    """Completes an invocation that isn't queued: sends its result and applies its retention."""
    store = context.store
    if spec.deadline_ms and _is_cancelled_by_deadline(context, target, spec, result):
        result = DEADLINE_EXCEEDED
    _send_result(context, target, spec, progress.has_attachers, result)
    # Any entry that isn't a command is a notification.
    if progress.journal_length != progress.command_count:
        store.notifications.clear(target)
    keeps_journal = spec.journal_retention_ms > 0 and spec.completion_retention_ms > 0
    if not keeps_journal:
        store.journal.clear(target)
        store.events.clear(target)
        progress = msgspec.structs.replace(progress, journal_length=0, command_count=0)
    if spec.completion_retention_ms > 0:
        store.results.put(target, result, result_bytes(result))
        store.invocations.put(
            target, Completed(spec, progress, context.now_ms, isinstance(result, Success))
        )
        update_indexes(store, target, spec, before, Status.COMPLETED)
        lsn = spec.accepted_lsn
        expiry = context.now_ms + spec.completion_retention_ms
        context.set_timer(expiry, TimerKind.EXPIRE_COMPLETION, target, lsn)
        if keeps_journal and spec.journal_retention_ms < spec.completion_retention_ms:
            expiry = context.now_ms + spec.journal_retention_ms
            context.set_timer(expiry, TimerKind.EXPIRE_JOURNAL, target, lsn)
    else:
        store.invocations.delete(target)
        update_indexes(store, target, spec, before, None)
        _drop_workflow(context, spec)
        if (
            spec.target.kind == HandlerKind.WORKFLOW_RUN
            and store.apply_version < ALL_DROP_WORKFLOWS
        ):
            context.actions.append(WorkflowDropped(spec.target.service, spec.target.key or ""))
    if spec.target.kind == HandlerKind.EXCLUSIVE and before not in _UNSTARTED:
        release_lock(context, spec, target)
    if spec.flow is not None and before is Status.INVOKED:
        context.leave_pools(target, spec.flow)


def release_lock(context: ApplyContext, spec: Spec, holder: InvocationId) -> None:
    """Passes the key's lock to the next invocation, applying any state changes queued before it."""
    store = context.store
    group = context.object_of(spec)
    lock = store.locks.get(group)
    invariant(
        lock is not None and lock.holder == holder, "only the holder releases a lock", lock=lock
    )
    assert lock is not None
    if spec.flow is not None and spec.flow.scope:  # the next invocation also needs a slot
        store.locks.put(group, Lock(FREE, context.now_ms, lock.head, lock.tail))
        context.pool_tree().freed_locks.append(group)
        return
    head = lock.head
    while head < lock.tail:
        waiting = store.inbox.get(group, sequence_suffix(head))
        head += 1
        if waiting is None:
            continue  # cancelled or killed while it was waiting
        store.inbox.delete(group, sequence_suffix(head - 1))
        if isinstance(waiting, WaitingMutation):
            apply_mutation(context, group, waiting)
            continue
        assert isinstance(waiting, WaitingInvocation)
        row = store.invocations.get(waiting.id)
        invariant(isinstance(row, Inboxed), "inboxes hold inboxed invocations", id=waiting.id)
        assert isinstance(row, Inboxed)
        store.locks.put(group, Lock(waiting.id, context.now_ms, head, lock.tail))
        start(context, waiting.id, row.spec, row.has_attachers, Status.INBOXED)
        return
    store.locks.delete(group)


def end_with_output(
    context: ApplyContext, target: InvocationId, spec: Spec, progress: Progress, end: End
) -> bool | tuple[Continuation, bytes]:
    """Ends an invocation with the last Output of its journal. Returns False if there is none.

    If the Output asks to continue as new, this only returns that request and the next input.
    """
    for index in range(progress.journal_length - 1, -1, -1):
        entry = context.store.journal.get(target, index_suffix(index))
        if entry is None:
            raise InvariantViolation("journals have no gaps", {"id": target, "index": index})
        if entry.type == MessageType.OUTPUT_COMMAND:
            result = notifications.output_result(entry.payload)
            if result is None:
                return False
            if entry.payload[0] == ENDING_TAG[0] and context.store.apply_version >= RUNS:
                outcome = notifications.output_ending(entry.payload)
                if outcome and outcome.continuation and isinstance(result, Success):
                    return outcome.continuation, result.value
            has_type = context.store.apply_version >= RESULTS_HAVE_TYPES
            if isinstance(result, Success) and has_type and end.content_type is not None:
                is_typed = bool(result.value) or end.is_empty_typed
                result = Success(result.value, end.content_type if is_typed else "")
            finish(context, target, spec, progress, result)
            return True
    return False


def cancel(context: ApplyContext, target: InvocationId) -> OperatorResult:
    """Sends the cancel signal to an invocation, or removes it if it has not started."""
    row = context.store.invocations.get(target)
    match row:
        case None | Completed():
            return _rejection_for(row)
        case Scheduled() | Inboxed():
            _remove_unstarted(context, target, row, CANCELED)
            return OperatorResult.DONE
        case _:
            deliver_cancel(context, target, row)
            return OperatorResult.ACCEPTED


def deliver_cancel(context: ApplyContext, target: InvocationId, row: Started) -> None:
    """Appends the cancel signal.

    A paused invocation resumes to handle it. A requested pause is withdrawn.
    """
    if isinstance(row, Invoked) and row.is_pausing:
        row = Invoked(row.spec, row.progress, row.session)
    entry = (int(MessageType.SIGNAL_NOTIFICATION), notifications.cancel_signal())
    deliver_notification(
        context, target, row, entry, (signal_suffix(notifications.CANCEL_SIGNAL), False)
    )
    if isinstance(row, Paused):
        paused = context.store.invocations.get(target)
        assert isinstance(paused, Paused)
        running = Invoked(paused.spec, paused.progress, context.lsn)
        start_session(context, target, running, Status.PAUSED)
    elif isinstance(row, Queued):
        queued = context.store.invocations.get(target)
        assert isinstance(queued, Queued)
        retry_now(context, target, queued)


def kill(context: ApplyContext, target: InvocationId, outcome: Failure = KILLED) -> OperatorResult:
    """Kills an invocation immediately, along with every invocation that it called.

    With ``ERASED``, the erasure takes care of the children.
    """
    row = context.store.invocations.get(target)
    match row:
        case None | Completed():
            return _rejection_for(row)
        case Scheduled() | Inboxed():
            _remove_unstarted(context, target, row, outcome)
        case _:
            if row.progress.pin is not None:
                for child in () if outcome is ERASED else children(context, target, row.progress):
                    context.send(child, Kill(child))
                for run in joined_runs(context, target):
                    context.send(run, LeaveRun(run, target, 0))
            # The attempt must be aborted before the next invocation with this key starts.
            context.actions.append(AbortAttempt(target, row.progress.steps, lock_of(row.spec)))
            if isinstance(row, Queued):
                leave_queue(context, target, row)
            finish(context, target, row.spec, row.progress, outcome, STATUS_OF[type(row)])
    return OperatorResult.DONE


def apply_slot_decision(context: ApplyContext, command: SlotDecision) -> None:
    """Applies a shared pool's response to an invocation's request for a slot."""
    store, target = context.store, command.id
    ticket, row = store.pool_tickets.get(target), store.invocations.get(target)
    if ticket is None or ticket.number != command.ticket:
        return  # it has already released the slot
    invariant(isinstance(row, Inboxed | Queued), "only waiting ones get answers", id=target)
    assert isinstance(row, Inboxed | Queued)
    if command.is_granted:
        take_granted(context, target, row, ticket)
    elif not command.rejected_by:
        store.pool_tickets.put(target, msgspec.structs.replace(ticket, may_reject=False))
        context.actions.append(CallDecided(target, None))
    elif isinstance(row, Inboxed):
        rejection = Rejected(command.pool, command.rejected_by, command.retry_after_ms)
        context.refusal = rejection
        context.actions += (CallRejected(rejection.pattern), CallDecided(target, rejection))
        _remove_unstarted(context, target, row, QUEUE_FULL)


def purge(
    context: ApplyContext, target: InvocationId, *, is_expired: bool = False
) -> OperatorResult:
    """Deletes a completed invocation and, for a workflow run, its state and promises.

    ``is_expired`` means that its retention has ended. Its streams are then left alone, because they
    have their own retention.
    """
    row = context.store.invocations.get(target)
    if row is None:
        return OperatorResult.NOT_FOUND
    if not isinstance(row, Completed):
        return OperatorResult.NOT_COMPLETED
    if row.progress.has_attachers and not is_expired:
        drop_streams(context, target)
    store = context.store
    store.invocations.delete(target)
    update_indexes(store, target, row.spec, Status.COMPLETED, None)
    store.results.delete(target)
    _drop_journal(context, target)
    _drop_workflow(context, row.spec)
    return OperatorResult.DONE


def purge_journal(
    context: ApplyContext, target: InvocationId, *, is_expired: bool = False
) -> OperatorResult:
    """Deletes the journal of a completed invocation and keeps its result."""
    row = context.store.invocations.get(target)
    if row is None:
        return OperatorResult.NOT_FOUND
    if not isinstance(row, Completed):
        return OperatorResult.NOT_COMPLETED
    if row.progress.has_attachers and not is_expired:
        drop_streams(context, target)
    _drop_journal(context, target)
    progress = msgspec.structs.replace(row.progress, journal_length=0, command_count=0)
    context.store.invocations.put(target, msgspec.structs.replace(row, progress=progress))
    return OperatorResult.DONE


def expire(context: ApplyContext, target: InvocationId, kind: TimerKind, accepted_lsn: int) -> None:
    """Deletes a completed invocation or its journal when the retention ends."""
    row = context.store.invocations.get(target)
    if not isinstance(row, Completed) or row.spec.accepted_lsn != accepted_lsn:
        return  # it was purged; this may be a new one with the same id
    if kind is TimerKind.EXPIRE_COMPLETION:
        purge(context, target, is_expired=True)
    else:
        purge_journal(context, target, is_expired=True)


def pause(context: ApplyContext, target: InvocationId) -> OperatorResult:
    """Pauses an invocation until an operator resumes it.

    A running attempt is allowed to finish first, so that the steps it has executed are recorded.
    """
    row = _find_started(context, target)
    match row:
        case OperatorResult():
            return row
        case Paused():
            return OperatorResult.DONE
        case Invoked():
            pausing = Invoked(row.spec, row.progress, row.session, True)
            context.store.invocations.put(target, pausing)
            context.actions.append(FinishAttempt(target, row.session))
            return OperatorResult.ACCEPTED
        case Suspended() | Queued():
            if isinstance(row, Queued):
                leave_queue(context, target, row)
            journal = JournalWriter(context, target, row.progress)
            set_paused(context, target, row.spec, journal, None, STATUS_OF[type(row)])
            return OperatorResult.ACCEPTED


def set_paused(
    context: ApplyContext,
    target: InvocationId,
    spec: Spec,
    journal: JournalWriter,
    failure: AttemptFailure | None,
    before: Status = Status.INVOKED,
) -> None:
    """Changes the status to paused, and stores the reason as an event."""
    journal.add_event(EventKind.PAUSED, failure)
    context.store.invocations.put(target, Paused(spec, journal.progress()))
    update_indexes(context.store, target, spec, before, Status.PAUSED)
    if spec.flow is not None and before is Status.INVOKED:
        context.leave_pools(target, spec.flow)


def resume(context: ApplyContext, target: InvocationId, pin: Pin | None = None) -> OperatorResult:
    """Resumes a paused or suspended invocation. ``pin`` replaces an existing pin."""
    row = _find_started(context, target)
    match row:
        case OperatorResult():
            return row
        case Paused() | Suspended():
            progress = msgspec.structs.replace(row.progress, modified_at_ms=context.now_ms)
            if pin is not None and progress.pin is not None:
                progress = msgspec.structs.replace(progress, pin=pin)
            running = Invoked(row.spec, progress, context.lsn)
            start_session(context, target, running, STATUS_OF[type(row)])
            return OperatorResult.DONE
        case Invoked():
            if row.is_pausing:
                context.store.invocations.put(target, Invoked(row.spec, row.progress, row.session))
            # If it waits for a retry, the leader starts the attempt now.
            context.actions.append(StartAttempt(target, row.session))
            return OperatorResult.DONE
        case Queued():
            retry_now(context, target, row)
            return OperatorResult.DONE


def move(context: ApplyContext, target: InvocationId, host: str) -> OperatorResult:
    """Sets the host for an invocation's later attempts. A running attempt is left alone."""
    row = _find_started(context, target)
    match row:
        case OperatorResult():
            return row
        case _:
            progress = msgspec.structs.replace(row.progress, host=host)
            context.store.invocations.put(target, msgspec.structs.replace(row, progress=progress))
            if isinstance(row, Invoked):  # it may be waiting for its former host
                context.actions.append(StartAttempt(target, row.session))
            return OperatorResult.DONE


def children(
    context: ApplyContext, target: InvocationId, progress: Progress
) -> Iterator[InvocationId]:
    """Yields all invocations that were called, including one-way calls.

    Debounced and batched calls are omitted, because their runs may have other callers.
    """
    for index in range(1, progress.journal_length):
        entry = context.store.journal.get(target, index_suffix(index))
        child = entry.call.own_child if entry is not None and entry.call is not None else None
        if child is not None:
            yield child


def withdraw(context: ApplyContext, target: InvocationId, row: Scheduled | Inboxed) -> None:
    """Prevents an invocation from starting, by deleting its timer or removing it from its queue."""
    if isinstance(row, Scheduled):
        context.store.timers.delete(timer_key(row.spec.execute_at_ms, TimerKind.START, target, 0))
        if row.group:
            forget_group(context, target, row)
    else:
        _leave_inbox(context, target, row)


def _is_cancelled_by_deadline(
    context: ApplyContext, target: InvocationId, spec: Spec, result: Result
) -> bool:
    is_cancelled = (
        isinstance(result, Failure) and outcome_of(result.code, result.message) == "cancelled"
    )
    # The deadline's timer is deleted when it fires, so its absence means that the deadline has
    # passed.
    return is_cancelled and context.store.timers.get(deadline_key(spec.deadline_ms, target)) is None


def _find_started(context: ApplyContext, target: InvocationId) -> Started | OperatorResult:
    """Returns an invocation that has started but not completed, or the reason there is none."""
    row = context.store.invocations.get(target)
    match row:
        case None | Completed():
            return _rejection_for(row)
        case Scheduled() | Inboxed():
            return OperatorResult.NOT_STARTED
        case _:
            return row


def _rejection_for(row: Completed | None) -> OperatorResult:
    """Returns the reason why an unknown or completed invocation can't be changed."""
    return OperatorResult.NOT_FOUND if row is None else OperatorResult.COMPLETED


def joined_runs(context: ApplyContext, target: InvocationId) -> list[InvocationId]:
    """Returns the debounced or batched runs that include calls from this invocation."""
    rows = context.store.notifications.scan(target)
    return [run for suffix, _ in rows if (run := run_of_suffix(suffix)) is not None]


def encode_completion(sink: CallerSink, result: Result) -> Complete:
    """Returns the message that delivers a result to a caller."""
    payload = notifications.result_for(sink, result)
    return Complete(sink, payload, isinstance(result, Failure))


def _send_result(
    context: ApplyContext, target: InvocationId, spec: Spec, has_attachers: bool, result: Result
) -> None:
    if spec.deadline_ms:
        context.store.timers.delete(deadline_key(spec.deadline_ms, target))
    # To hooks, unique keys and traces, a rejected or erased invocation never existed.
    existed = result is not QUEUE_FULL and result is not ERASED
    if spec.unique:
        _release_key(context, target, spec.unique)
        if not existed:
            context.store.joined.delete(target)  # its client may repeat the call
    if existed and context.store.ruleset.hooks:
        hooks.on_ended(context, target, spec, result)
    if spec.sink is not None:
        context.send(spec.sink.caller, encode_completion(spec.sink, result))
    if has_attachers:
        for _, sink in context.store.attachers.scan(target):
            if sink.type != MessageType.CALL_INVOCATION_ID_COMPLETION:  # it only wanted the id
                context.send(sink.caller, encode_completion(sink, result))
        context.store.attachers.clear(target)
        close_streams(context, target, spec, result)
    context.actions.append(InvocationEnded(target, result, spec if existed else None))


def _release_key(context: ApplyContext, target: InvocationId, key: bytes) -> None:
    """Passes the unique key of an invocation that ends to its successor, if there is one."""
    store = context.store
    holder = store.unique.get(key)
    invariant(holder is not None, "an unfinished invocation has its unique key", id=target)
    assert holder is not None
    if holder.successor is None:
        store.unique.delete(key)
    elif holder.successor == target:
        store.unique.put(key, KeyHolder(holder.run))
    else:
        store.unique.put(key, KeyHolder(holder.successor))
        row = store.invocations.get(holder.successor)
        invariant(isinstance(row, Scheduled), "a successor waits for its key", id=holder.successor)
        assert row is not None
        spec = row.spec
        context.set_timer(spec.execute_at_ms, TimerKind.START, holder.successor, spec.accepted_lsn)


def _remove_unstarted(
    context: ApplyContext, target: InvocationId, row: Scheduled | Inboxed, result: Failure
) -> None:
    _send_result(context, target, row.spec, row.has_attachers, result)
    withdraw(context, target, row)
    context.store.journal.clear(target)
    if row.spec.prefix is not None:
        context.store.notifications.clear(target)  # a restart copies them with the journal
    if row.spec.run is not None:  # a workflow's rerun has inherited these from the run it replaced
        drop_streams(context, target)
        _drop_workflow(context, row.spec)
    context.store.invocations.delete(target)
    update_indexes(context.store, target, row.spec, STATUS_OF[type(row)], None)


def _leave_inbox(context: ApplyContext, target: InvocationId, row: Inboxed) -> None:
    """Takes an invocation that hasn't started out of the queue in which it waits."""
    spec, store = row.spec, context.store
    # While it waits for a shared pool, it holds its lock.
    has_lock = (
        spec.flow is not None
        and spec.target.kind == HandlerKind.EXCLUSIVE
        and store.pool_tickets.get(target) is not None
    )
    if spec.flow is None or not leave_queue(context, target, row):
        store.inbox.delete(context.object_of(spec), sequence_suffix(row.sequence))
    if has_lock:
        release_lock(context, spec, target)


def _drop_workflow(context: ApplyContext, spec: Spec) -> None:
    """Deletes state and promises of a workflow together with its run."""
    if spec.target.kind == HandlerKind.WORKFLOW_RUN:
        drop_object(context.store, context.object_of(spec))


def _drop_journal(context: ApplyContext, target: InvocationId) -> None:
    context.store.journal.clear(target)
    context.store.events.clear(target)
