"""Combines debounced or batched calls into one shared invocation.

A debounced invocation receives the last call's input, and a batch receives all the inputs. Every
input belongs to exactly one shared invocation.

The calls to be combined form a *group*. The first call creates a scheduled invocation. Later calls
update the input and the start time, and receive the same result. Once the invocation has started,
the next call opens a new group. ``debounce_order.py`` can make that group's invocation wait for the
previous one.
"""

import msgspec

from perdure.core.ids import InvocationId, format_invocation_id
from perdure.core.invariant import invariant
from perdure.core.limits import COALESCED_BYTES_MAX
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.actions import Accepted, CallsCoalesced, Existing, Rejected
from perdure.engine.commands.apply_version import (
    ACCOUNTED_CALLS,
    COMPLETE_ERASURE,
    LABELS,
    LIFECYCLE,
    RUNS,
)
from perdure.engine.commands.commands import Complete, Invoke
from perdure.engine.invocations import debounce_order, notifications
from perdure.engine.invocations.admission import (
    accept,
    add_attacher,
    describe_existing,
    start_or_queue,
)
from perdure.engine.invocations.callers import encode_completion
from perdure.engine.invocations.journal_writer import relabel
from perdure.engine.invocations.shared_calls import find_joined, record_call
from perdure.engine.tables.calls import CALLER, HandlerCall
from perdure.engine.tables.coalescing import CoalescedInput, CoalescingOptions, OpenGroup
from perdure.engine.tables.invocations import (
    CallerSink,
    Failure,
    Scheduled,
    SinkType,
    Spec,
    Status,
    attacher_suffix,
)
from perdure.engine.tables.journal import Entry
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.timers import TimerKind
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType


def start_coalesced(context: ApplyContext, shared: InvocationId, row: Scheduled) -> None:
    """Starts a debounced or batched invocation. Later calls can no longer join it."""
    store = context.store
    group = store.coalescing_groups.get(row.group)
    invariant(
        group is not None and group.invocation == shared,
        "a shared invocation has its group until it starts",
        id=shared,
    )
    assert group is not None
    join_inputs(context, shared)
    forget_group(context, shared, row)
    context.actions.append(CallsCoalesced(row.spec.target, group.count))
    due_ms = min(row.spec.execute_at_ms, context.now_ms)  # a full batch starts early
    spec = msgspec.structs.replace(row.spec, execute_at_ms=due_ms)
    start_or_queue(context, shared, spec, row.has_attachers, Status.SCHEDULED)


def join_inputs(context: ApplyContext, shared: InvocationId) -> None:
    """Combines a batch's inputs into one JSON array, and stores it as the invocation's input.

    Does nothing if the invocation isn't a batch.
    """
    rows = context.store.coalesced_inputs.scan(shared)
    inputs = [row.value for _, row in rows]
    if inputs:
        if context.store.apply_version >= ACCOUNTED_CALLS:
            _record_spans(context, shared, rows)
        entry = context.store.journal.get(shared, index_suffix(0))
        assert entry is not None
        message = pb.InputCommandMessage.FromString(entry.payload)
        # An empty list adds nothing.
        message.value.content = b"[" + b",".join(filter(None, inputs)) + b"]"
        _put_entry(context, shared, message.SerializeToString())


def forget_group(context: ApplyContext, shared: InvocationId, row: Scheduled) -> None:
    """Deletes a shared invocation's group and collected inputs, so no more calls can join it."""
    context.store.coalescing_groups.delete(row.group)
    context.store.coalesced_inputs.clear(shared)


def coalesce_call(
    context: ApplyContext, command: Invoke, options: CoalescingOptions
) -> Accepted | Existing | Rejected:
    """Adds a debounced or batched call to a shared invocation.

    The first call in a group creates the invocation. A batch starts as soon as it is full, and a
    debounced run without a quiet period as soon as the previous run has finished. If the caller is
    a handler, it is sent the invocation's id.
    """
    store = context.store
    if store.invocations.get(command.id) is not None:
        return accept(context, command)  # the first call of a group was repeated
    if (joined := find_joined(store, command.id)) is not None:
        return _repeat(context, command, joined)
    previous = None
    # The option exists only once all nodes support it. Ignoring it in a partition that has yet to
    # raise its apply version would let runs overlap.
    if options.prevents_overlap:
        previous = debounce_order.find_previous_run(store, command.id, options.group)
        if command.sink is not None and command.sink.caller == previous:
            return refuse_call(context, command, options, debounce_order.AWAITS_NEXT_RUN)
    body = _item(command, options) if options.count else b""
    group = store.coalescing_groups.get(options.group)
    if group is not None and options.count and group.bytes + len(body) > COALESCED_BYTES_MAX:
        _start_now(context, group)
        group = None
    if group is None:
        group = OpenGroup(command.id, context.now_ms)
        quiet_ms = options.wait_ms if options.count else options.quiet_ms
        due_ms = context.now_ms + min(quiet_ms, options.wait_ms)
        accept(context, msgspec.structs.replace(command, sink=None, execute_at_ms=due_ms))
    else:
        if group.next_number < group.count:  # An older release stored this group.
            group = msgspec.structs.replace(group, next_number=group.count)
            # Represents the earlier callers, which have no rows in ``attachers``.
            add_caller(context, group.invocation, None)
        due_ms = _join(context, command, options, group, is_held=previous is not None)
    group = _add_call(context, command, options, group, body)
    send_id(context, options, group.invocation)
    if options.prevents_overlap:
        debounce_order.prevent_overlap(context, group.invocation, options.group, previous)
        is_ready = previous is None and not options.quiet_ms
    else:
        is_ready = 0 < options.count <= group.count
    if is_ready:
        _start_now(context, group)
    return Accepted(0 if is_ready else due_ms, group.invocation)


def send_id(context: ApplyContext, options: CoalescingOptions, shared: InvocationId) -> None:
    """Tells a calling handler which invocation handles its call."""
    if (sink := options.notified) is not None:
        payload = notifications.invocation_id(sink.completion_id, format_invocation_id(shared))
        context.send(sink.caller, Complete(sink, payload, False))


def refuse_call(
    context: ApplyContext, command: Invoke, options: CoalescingOptions, failure: Failure
) -> Accepted:
    """Fails a handler's awaited call without creating or joining an invocation."""
    assert command.sink is not None
    send_id(context, options, command.id)
    context.send(command.sink.caller, encode_completion(command.sink, failure))
    return Accepted(0, command.id)


def _add_call(
    context: ApplyContext,
    command: Invoke,
    options: CoalescingOptions,
    group: OpenGroup,
    body: bytes,
) -> OpenGroup:
    """Records a call's caller and, for a batch, its input. Returns the updated group."""
    store = context.store
    call = add_caller(context, group.invocation, command.sink or options.notified)
    number = index_suffix(group.next_number) if options.count else b""
    if options.count:
        item = CoalescedInput(body, call)
        if store.apply_version >= COMPLETE_ERASURE:
            item = CoalescedInput(body, call, command.labels, command.source.target or "")
        store.coalesced_inputs.put(group.invocation, number, item, len(body))
    record_call(context, command, options, group.invocation, number)
    group = msgspec.structs.replace(
        group,
        count=group.count + 1,
        bytes=group.bytes + len(body),
        next_number=group.next_number + 1,
    )
    store.coalescing_groups.put(options.group, group)
    return group


def _repeat(context: ApplyContext, command: Invoke, shared: InvocationId) -> Accepted | Existing:
    """Builds the response to a duplicate call.

    ``shared`` is the invocation that the original call joined.
    """
    row = context.store.invocations.get(shared)
    if row is None:  # Before apply version 7, the entry can outlive the invocation.
        return Accepted(0, shared)
    existing = describe_existing(context.store, shared, row)
    return msgspec.structs.replace(existing, is_repeat=True, invocation=shared)


def _join(
    context: ApplyContext,
    command: Invoke,
    options: CoalescingOptions,
    group: OpenGroup,
    *,
    is_held: bool,
) -> int:
    """Merges a new call into the group's scheduled invocation.

    A debounced call replaces the input, postpones the start and decides whether the run may overlap
    the previous one. Any call can extend the retention periods, and change the labels and the
    deadline. Returns the invocation's start time, for which no timer is set if ``is_held``.
    """
    store, shared = context.store, group.invocation
    if not options.prevents_overlap:
        debounce_order.allow_overlap(context, shared)
    row = store.invocations.get(shared)
    invariant(isinstance(row, Scheduled), "groups have a scheduled invocation", id=shared)
    assert isinstance(row, Scheduled)
    spec, due_ms = row.spec, row.spec.execute_at_ms
    if not options.count:
        _put_entry(context, shared, command.input)
        due_ms = min(context.now_ms + options.quiet_ms, group.first_at_ms + options.wait_ms)
        store.timers.delete(store.timers.start_key(shared, spec))
        if not is_held:
            context.set_timer(due_ms, TimerKind.START, shared, spec)
    spec = msgspec.structs.replace(
        spec,
        execute_at_ms=due_ms,
        completion_retention_ms=max(spec.completion_retention_ms, command.completion_retention_ms),
        journal_retention_ms=max(spec.journal_retention_ms, command.journal_retention_ms),
    )
    if store.apply_version >= LABELS:
        spec = _merge_options(context, shared, spec, command, is_batch=options.count > 0)
    store.invocations.put(shared, Scheduled(spec, row.has_attachers, row.group))
    return due_ms


def _merge_options(
    context: ApplyContext, shared: InvocationId, spec: Spec, command: Invoke, *, is_batch: bool
) -> Spec:
    """Merges a new call's labels and deadline into a shared invocation.

    A debounced invocation takes both from the latest call. A batch keeps only the labels common to
    all calls, and expires only after every call's deadline.

    Updates the label index and the deadline timer, and returns the new spec.
    """
    labels, deadline_ms = command.labels, command.deadline_ms
    if is_batch:
        labels = tuple(each for each in spec.labels if each in labels)
        deadline_ms = max(deadline_ms, spec.deadline_ms) if deadline_ms and spec.deadline_ms else 0
    if labels != spec.labels:
        spec = relabel(context.store, shared, spec, labels)
    if deadline_ms == spec.deadline_ms:
        return spec
    if spec.deadline_ms:
        context.store.timers.delete(context.store.timers.deadline_key(shared, spec))
    if deadline_ms:
        context.set_timer(deadline_ms, TimerKind.DEADLINE, shared, spec)
    return msgspec.structs.replace(spec, deadline_ms=deadline_ms)


def add_caller(context: ApplyContext, shared: InvocationId, sink: CallerSink | None) -> bytes:
    """Registers a caller with a shared invocation, and returns its key suffix in ``attachers``.

    ``sink`` is the reply address, or None for a client. Each call from a handler gets its own row
    so that it can be withdrawn. Calls from clients can't be withdrawn, so they share one row.

    If a subscription is already registered, its new call is reported as complete immediately. The
    subscription expects a completion for every call, but its row will produce only one.
    """
    if sink is None:
        sink = CallerSink(shared, 0, 0, MessageType.CALL_INVOCATION_ID_COMPLETION)
    suffix = attacher_suffix(sink.caller, sink.completion_id)
    known = context.store.attachers.get(shared, suffix)
    if known is None:
        row = context.store.invocations.get(shared)
        assert row is not None
        add_attacher(context, shared, row, sink)
    elif sink.type == SinkType.SUBSCRIPTION:
        context.send(sink.caller, Complete(sink, b"", False))
    elif context.store.apply_version >= RUNS:
        # Each run numbers its completions from 1, so the row may belong to an earlier run.
        if context.store.apply_version >= LIFECYCLE and known.accepted_lsn != sink.accepted_lsn:
            suffix += sink.accepted_lsn.to_bytes(8)
        context.store.attachers.put(shared, suffix, sink)
    return suffix


def take_out(context: ApplyContext, shared: InvocationId, group: bytes, calls: set[bytes]) -> None:
    """Removes calls from a debounced or batched invocation that hasn't started.

    ``calls`` holds the key suffixes that ``add_caller`` returned. A batch loses the inputs of those
    calls. A debounced invocation always keeps its last input, because the earlier inputs have been
    overwritten.
    """
    store, size = context.store, 0
    for suffix, item in store.coalesced_inputs.scan(shared):
        if item.call in calls:
            store.coalesced_inputs.delete(shared, suffix)
            if store.apply_version >= ACCOUNTED_CALLS:
                store.calls.delete(shared, CALLER + suffix)
            size += len(item.value)
    open_group = store.coalescing_groups.get(group)
    assert open_group is not None
    count = open_group.count - len(calls)
    store.coalescing_groups.put(
        group, msgspec.structs.replace(open_group, count=count, bytes=open_group.bytes - size)
    )


def _record_spans(
    context: ApplyContext, shared: InvocationId, inputs: list[tuple[bytes, CoalescedInput]]
) -> None:
    """Records where each input from a handler's call lies in a batch's JSON array.

    A retry of the batch uses these byte ranges to leave out individual calls.
    """
    calls, start = dict(context.store.calls.scan(shared)), len(b"[")
    for number, item in inputs:
        end = start + len(item.value)
        if isinstance(call := calls.get(CALLER + number), HandlerCall):
            located = msgspec.structs.replace(call, span=(start, end))
            context.store.calls.put(shared, CALLER + number, located)
        if item.value:
            start = end + len(b",")


def _item(command: Invoke, options: CoalescingOptions) -> bytes:
    """Returns the JSON that a call adds to its batch.

    The input doesn't need to be parsed, because the leader has already validated it.
    """
    body = pb.InputCommandMessage.FromString(command.input).value.content
    return body.strip()[1:-1].strip() if options.takes_lists else body or b"null"


def _start_now(context: ApplyContext, group: OpenGroup) -> None:
    """Starts a group's invocation without waiting for its timer."""
    row = context.store.invocations.get(group.invocation)
    assert isinstance(row, Scheduled)
    context.store.timers.delete(context.store.timers.start_key(group.invocation, row.spec))
    start_coalesced(context, group.invocation, row)


def _put_entry(context: ApplyContext, shared: InvocationId, payload: bytes) -> None:
    entry = Entry(MessageType.INPUT_COMMAND, payload, context.now_ms)
    context.store.journal.put(shared, index_suffix(0), entry)
