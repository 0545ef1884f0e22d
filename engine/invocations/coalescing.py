"""Gathers calls: one run takes the last input, or all of them.

The first call of a group is accepted as a scheduled invocation, the run. Later calls change its
input and its time, and get its result as well. Each input is in exactly one run: once that has
started, the next call begins another one.
"""

import msgspec

from perdure.core.ids import InvocationId, format_invocation_id
from perdure.core.invariant import invariant
from perdure.core.limits import COALESCED_BYTES_MAX
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.actions import Accepted, Existing, Rejected, RunCoalesced
from perdure.engine.commands.apply_version import (
    ACCOUNTED_CALLS,
    COMPLETE_ERASURE,
    LABELS,
    LIFECYCLE,
    RUNS,
)
from perdure.engine.commands.commands import Complete, Invoke
from perdure.engine.invocations import notifications
from perdure.engine.invocations.admission import (
    accept,
    add_attacher,
    describe_existing,
    start_or_queue,
)
from perdure.engine.invocations.journal_writer import relabel
from perdure.engine.invocations.shared_calls import find_joined, record_call
from perdure.engine.tables.calls import CALLER, HandlerCall
from perdure.engine.tables.coalescing import CoalescedInput, CoalescingOptions, OpenGroup
from perdure.engine.tables.invocations import (
    CallerSink,
    Scheduled,
    SinkType,
    Spec,
    Status,
    attacher_suffix,
)
from perdure.engine.tables.journal import Entry
from perdure.engine.tables.keys import index_suffix, timer_key
from perdure.engine.tables.timers import TimerKind, deadline_key
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType


def start_coalesced(context: ApplyContext, run: InvocationId, row: Scheduled) -> None:
    """Starts a run with the inputs that it has. The next call begins another one."""
    store = context.store
    group = store.coalescing_groups.get(row.group)
    invariant(group is not None and group.run == run, "a run has its group until it starts", id=run)
    assert group is not None
    join_inputs(context, run)
    forget_group(context, run, row)
    context.actions.append(RunCoalesced(row.spec.target, group.count))
    due_ms = min(row.spec.execute_at_ms, context.now_ms)  # a full batch starts early
    spec = msgspec.structs.replace(row.spec, execute_at_ms=due_ms)
    start_or_queue(context, run, spec, row.has_attachers, Status.SCHEDULED)


def join_inputs(context: ApplyContext, run: InvocationId) -> None:
    """Makes the array of all its calls' inputs the input of a batch. Other runs keep theirs."""
    rows = context.store.coalesced_inputs.scan(run)
    inputs = [row.value for _, row in rows]
    if inputs:
        if context.store.apply_version >= ACCOUNTED_CALLS:
            _record_spans(context, run, rows)
        entry = context.store.journal.get(run, index_suffix(0))
        assert entry is not None
        message = pb.InputCommandMessage.FromString(entry.payload)
        # An empty list adds nothing.
        message.value.content = b"[" + b",".join(filter(None, inputs)) + b"]"
        _put_entry(context, run, message.SerializeToString())


def forget_group(context: ApplyContext, run: InvocationId, row: Scheduled) -> None:
    """Deletes what was gathered for a run that starts, or that was cancelled."""
    context.store.coalescing_groups.delete(row.group)
    context.store.coalesced_inputs.clear(run)


def coalesce_call(
    context: ApplyContext, command: Invoke, options: CoalescingOptions
) -> Accepted | Existing | Rejected:
    """Adds a call to the run of its group, or begins a new run."""
    store = context.store
    if store.invocations.get(command.id) is not None:
        return accept(context, command)  # the first call of a group was repeated
    if (joined := find_joined(store, command.id)) is not None:
        return _repeat(context, command, joined)
    body = _item(command, options) if options.count else b""
    group = store.coalescing_groups.get(options.group)
    if group is not None and options.count and group.bytes + len(body) > COALESCED_BYTES_MAX:
        _start_now(context, group)
        group = None
    if group is None:
        group = OpenGroup(command.id, context.now_ms)
        due_ms = context.now_ms + min(options.quiet_ms or options.wait_ms, options.wait_ms)
        accept(context, msgspec.structs.replace(command, sink=None, execute_at_ms=due_ms))
    else:
        if group.next_number < group.count:  # stored before callers could leave
            group = msgspec.structs.replace(group, next_number=group.count)
            add_caller(context, group.run, None)  # for those that have no row
        due_ms = _join(context, command, options, group)
    call = add_caller(context, group.run, command.sink or options.notified)
    number = index_suffix(group.next_number) if options.count else b""
    if options.count:
        item = CoalescedInput(body, call)
        if store.apply_version >= COMPLETE_ERASURE:
            item = CoalescedInput(body, call, command.labels, command.source.target or "")
        store.coalesced_inputs.put(group.run, number, item, len(body))
    record_call(context, command, options, group.run, number)
    group = msgspec.structs.replace(
        group,
        count=group.count + 1,
        bytes=group.bytes + len(body),
        next_number=group.next_number + 1,
    )
    store.coalescing_groups.put(options.group, group)
    if options.notified is not None:
        sink = options.notified
        payload = notifications.invocation_id(sink.completion_id, format_invocation_id(group.run))
        context.send(sink.caller, Complete(sink, payload, False))
    if options.count and group.count >= options.count:
        _start_now(context, group)
        due_ms = 0
    return Accepted(due_ms, group.run)


def _repeat(context: ApplyContext, command: Invoke, run: InvocationId) -> Accepted | Existing:
    """Answers a call that has joined a run before."""
    row = context.store.invocations.get(run)
    if row is None:  # its retention has ended, before apply version 7
        return Accepted(0, run)
    existing = describe_existing(context.store, run, row)
    return msgspec.structs.replace(existing, is_repeat=True, run=run)


def _join(
    context: ApplyContext, command: Invoke, options: CoalescingOptions, group: OpenGroup
) -> int:
    """Adds a call to the run of its group. Returns when the run starts."""
    store, run = context.store, group.run
    row = store.invocations.get(run)
    invariant(isinstance(row, Scheduled), "groups have a scheduled run", id=run)
    assert isinstance(row, Scheduled)
    spec, due_ms = row.spec, row.spec.execute_at_ms
    if not options.count:
        _put_entry(context, run, command.input)
        due_ms = min(context.now_ms + options.quiet_ms, group.first_at_ms + options.wait_ms)
        store.timers.delete(timer_key(spec.execute_at_ms, TimerKind.START, run, 0))
        context.set_timer(due_ms, TimerKind.START, run, spec.accepted_lsn)
    spec = msgspec.structs.replace(
        spec,
        execute_at_ms=due_ms,
        completion_retention_ms=max(spec.completion_retention_ms, command.completion_retention_ms),
        journal_retention_ms=max(spec.journal_retention_ms, command.journal_retention_ms),
    )
    if store.apply_version >= LABELS:
        spec = _merge_options(context, run, spec, command, is_batch=options.count > 0)
    store.invocations.put(run, Scheduled(spec, row.has_attachers, row.group))
    return due_ms


def _merge_options(
    context: ApplyContext, run: InvocationId, spec: Spec, command: Invoke, *, is_batch: bool
) -> Spec:
    """Gives a run the labels and the deadline of the call whose input it takes.

    A batch has the labels that all its calls share, and expires only when all of them have.
    """
    labels, deadline_ms = command.labels, command.deadline_ms
    if is_batch:
        labels = tuple(each for each in spec.labels if each in labels)
        deadline_ms = max(deadline_ms, spec.deadline_ms) if deadline_ms and spec.deadline_ms else 0
    if labels != spec.labels:
        spec = relabel(context.store, run, spec, labels)
    if deadline_ms == spec.deadline_ms:
        return spec
    if spec.deadline_ms:
        context.store.timers.delete(deadline_key(spec.deadline_ms, run))
    if deadline_ms:
        context.set_timer(deadline_ms, TimerKind.DEADLINE, run, spec.accepted_lsn)
    return msgspec.structs.replace(spec, deadline_ms=deadline_ms)


def add_caller(context: ApplyContext, run: InvocationId, sink: CallerSink | None) -> bytes:
    """Adds the caller of a call to those of its run. Returns the suffix of its row.

    Handlers can leave the run. Clients can't, so one row is enough for all of them. Subscriptions
    count open invocations, and give several records the same address. So the second one ends at
    once: there is no further invocation.
    """
    if sink is None:
        sink = CallerSink(run, 0, 0, MessageType.CALL_INVOCATION_ID_COMPLETION)
    suffix = attacher_suffix(sink.caller, sink.completion_id)
    known = context.store.attachers.get(run, suffix)
    if known is None:
        row = context.store.invocations.get(run)
        assert row is not None
        add_attacher(context, run, row, sink)
    elif sink.type == SinkType.SUBSCRIPTION:
        context.send(sink.caller, Complete(sink, b"", False))
    elif context.store.apply_version >= RUNS:
        # Each run of a caller numbers its completions from 1, so an earlier one may have this row.
        if context.store.apply_version >= LIFECYCLE and known.accepted_lsn != sink.accepted_lsn:
            suffix += sink.accepted_lsn.to_bytes(8)
        context.store.attachers.put(run, suffix, sink)
    return suffix


def take_out(context: ApplyContext, run: InvocationId, group: bytes, calls: set[bytes]) -> None:
    """Takes calls out of a run that hasn't started. ``calls``: suffixes of their rows.

    A run that gets the last input keeps it, because earlier ones are gone.
    """
    store, size = context.store, 0
    for suffix, item in store.coalesced_inputs.scan(run):
        if item.call in calls:
            store.coalesced_inputs.delete(run, suffix)
            if store.apply_version >= ACCOUNTED_CALLS:
                store.calls.delete(run, CALLER + suffix)
            size += len(item.value)
    open_group = store.coalescing_groups.get(group)
    assert open_group is not None
    count = open_group.count - len(calls)
    store.coalescing_groups.put(
        group, msgspec.structs.replace(open_group, count=count, bytes=open_group.bytes - size)
    )


def _record_spans(
    context: ApplyContext, run: InvocationId, inputs: list[tuple[bytes, CoalescedInput]]
) -> None:
    """Records where each handler's input is in a batch, so that a retry can leave it out."""
    calls, start = dict(context.store.calls.scan(run)), len(b"[")
    for number, item in inputs:
        end = start + len(item.value)
        if isinstance(call := calls.get(CALLER + number), HandlerCall):
            located = msgspec.structs.replace(call, span=(start, end))
            context.store.calls.put(run, CALLER + number, located)
        if item.value:
            start = end + len(b",")


def _item(command: Invoke, options: CoalescingOptions) -> bytes:
    """Returns what a call adds to the array of its batch. The leader has checked the input."""
    body = pb.InputCommandMessage.FromString(command.input).value.content
    return body.strip()[1:-1].strip() if options.takes_lists else body or b"null"


def _start_now(context: ApplyContext, group: OpenGroup) -> None:
    """Starts the run of a full batch."""
    row = context.store.invocations.get(group.run)
    assert isinstance(row, Scheduled)
    key = timer_key(row.spec.execute_at_ms, TimerKind.START, group.run, 0)
    context.store.timers.delete(key)
    start_coalesced(context, group.run, row)


def _put_entry(context: ApplyContext, run: InvocationId, payload: bytes) -> None:
    entry = Entry(MessageType.INPUT_COMMAND, payload, context.now_ms)
    context.store.journal.put(run, index_suffix(0), entry)
