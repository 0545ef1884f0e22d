"""Reruns a completed invocation from one of its commands, and retries failed ones.

The new run retains the entries before that command. A workflow's id follows from its key, so its
new run replaces the old one. Other invocations get a new id. DESIGN.md explains the rules.
"""

import msgspec

from perdure.core.ids import InvocationId, parse_invocation_id
from perdure.engine import objects
from perdure.engine.apply_context import TIME_MS_MAX, ApplyContext
from perdure.engine.commands.actions import Accepted, OperatorResult
from perdure.engine.commands.commands import Attach, Rerun
from perdure.engine.commands.effects import Append
from perdure.engine.invocations.admission import first_progress, start_or_queue
from perdure.engine.invocations.journal_commands import EFFECTS, CommandContext
from perdure.engine.invocations.journal_writer import JournalWriter, update_indexes
from perdure.engine.invocations.runs import completion_ids, next_run, write_journal
from perdure.engine.invocations.unique_keys import is_key_held, take_key
from perdure.engine.tables.invocations import (
    Completed,
    HandlerKind,
    Prefix,
    Source,
    SourceKind,
    Spec,
    Status,
)
from perdure.engine.tables.journal import Entry
from perdure.engine.tables.keys import text_suffix
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType as T
from perdure.proto.frames import is_command

_FIRST_AWAKEABLE = 17
_PROMISE_COMMANDS = (T.GET_PROMISE_COMMAND, T.PEEK_PROMISE_COMMAND, T.COMPLETE_PROMISE_COMMAND)
# Results after the cut that are not retained. A timer starts again with the time that it had left.
_REPEATED_ALWAYS = (T.SLEEP_COMPLETION,)
_REPEATED_IF_FAILED = (T.RUN_COMPLETION,)


def rerun(context: ApplyContext, command: Rerun) -> Accepted | OperatorResult:
    """Accepts the new run, or returns why there is none. COMPLETED: it was retried before."""
    store, row = context.store, context.store.invocations.get(command.id)
    if row is None:
        return OperatorResult.NOT_FOUND
    if not isinstance(row, Completed) or row.spec.accepted_lsn != command.accepted_lsn:
        return OperatorResult.NOT_COMPLETED
    if row.rerun_as == command.new_id:
        return Accepted(0)  # the request was repeated
    if command.is_retry and row.rerun_as is not None:
        return OperatorResult.COMPLETED
    if not 0 < command.cut <= row.progress.journal_length:
        return OperatorResult.JOURNAL_TOO_SHORT
    is_replaced = command.new_id == command.id
    if is_replaced != (row.spec.target.kind == HandlerKind.WORKFLOW_RUN) or (
        not is_replaced and store.invocations.get(command.new_id) is not None
    ):
        return OperatorResult.NOT_RESTARTABLE
    if is_key_held(context, row.spec):
        return OperatorResult.KEY_HELD
    journal = [entry for _, entry in store.journal.scan(command.id)]
    entries, pending = _retain(context, journal, command)
    callees = _callees(entries)
    calls = (
        pb.CallCommandMessage.FromString(entry.payload).invocation_id_notification_idx in callees
        for entry in pending
        if entry.type == T.CALL_COMMAND
    )
    if not all(calls) or any(entry.type == T.ONE_WAY_CALL_COMMAND for entry in pending):
        return OperatorResult.NOT_RESTARTABLE  # a gathered call that never learned its run
    spec = _make_spec(context, command, row, entries)
    if is_replaced:
        _remove_run(context, command.id, row)
        _roll_back_state(context, context.object_of(spec), journal, command.cut)
        _roll_back_promises(context, context.object_of(spec), journal, command.cut)
    else:
        store.invocations.put(command.id, msgspec.structs.replace(row, rerun_as=command.new_id))
    write_journal(context, command.new_id, entries)
    spec = _wait_again(context, command.new_id, spec, pending, callees)
    # The flag also makes a purge look for the streams of the run that is replaced.
    start_or_queue(context, command.new_id, spec, is_replaced and row.progress.has_attachers)
    take_key(context, command.new_id, spec)
    return Accepted(0)


def _make_spec(context: ApplyContext, command: Rerun, row: Completed, entries: list[Entry]) -> Spec:
    old, commands = row.spec, sum(is_command(entry.type) for entry in entries)
    run = next_run(context, command.new_id, command.id, old, commands - 1)
    host = row.progress.host if commands > 1 else ""
    return Spec(
        context.lsn,
        old.target,
        Source(SourceKind.RESTART, command.id, old.target.text()),
        None,
        context.now_ms,
        0,
        None,
        command.completion_retention_ms,
        command.journal_retention_ms,
        Prefix(len(entries), commands, command.pin, command.new_id, host),
        random_seed=run.retained[0].seed if run.retained else run.seed,
        flow=old.flow,
        labels=old.labels,
        unique=old.unique,
        run=msgspec.structs.replace(run, declared_input=command.declared_input),
    )


def _retain(
    context: ApplyContext, journal: list[Entry], command: Rerun
) -> tuple[list[Entry], list[Entry]]:
    """Returns the entries of the new journal, and those of its commands that have no result."""
    entries = journal[: command.cut]
    waiting: dict[int, int] = {}  # the index of a command, by the id of a completion
    for index, entry in enumerate(entries):
        if is_command(entry.type):
            waiting |= dict.fromkeys(completion_ids(entry), index)
        elif entry.type != T.SIGNAL_NOTIFICATION:
            waiting.pop(pb.NotificationMessage.FromString(entry.payload).completion_id, None)
    keeps_awakeables = command.keeps_awakeables and command.cut > 1
    for entry in journal[command.cut :]:
        if is_command(entry.type) or entry.type in _REPEATED_ALWAYS:
            continue
        message = pb.NotificationMessage.FromString(entry.payload)
        if entry.type == T.SIGNAL_NOTIFICATION:
            if keeps_awakeables and message.signal_idx >= _FIRST_AWAKEABLE:
                entries.append(entry)  # only an awakeable of the retained part has this number
        elif entry.type in _REPEATED_IF_FAILED and message.HasField("failure"):
            continue
        elif waiting.pop(message.completion_id, None) is not None:
            entries.append(entry)
    pending = sorted(set(waiting.values()))
    cut_at_ms = journal[min(command.cut, len(journal) - 1)].appended_at_ms
    for index in pending:
        if entries[index].type == T.SLEEP_COMMAND:
            sleep = pb.SleepCommandMessage.FromString(entries[index].payload)
            left_ms = max(sleep.wake_up_time - cut_at_ms, 0)
            sleep.wake_up_time = min(context.now_ms + left_ms, TIME_MS_MAX)
            entries[index] = Entry(T.SLEEP_COMMAND, sleep.SerializeToString(), context.now_ms)
        elif entries[index].type == T.RUN_COMMAND:
            step = pb.RunCommandMessage.FromString(entries[index].payload)
            if step.called_at:  # the total time of its retries starts again
                step.called_at = context.now_ms
                entries[index] = Entry(T.RUN_COMMAND, step.SerializeToString(), context.now_ms)
    return entries, [entries[index] for index in pending]


def _callees(entries: list[Entry]) -> dict[int, str]:
    """Returns the ids of called invocations, by the id of the completion that reported them."""
    completions = (each for each in entries if each.type == T.CALL_INVOCATION_ID_COMPLETION)
    messages = (pb.NotificationMessage.FromString(each.payload) for each in completions)
    return {each.completion_id: each.invocation_id for each in messages if each.invocation_id}


def _wait_again(
    context: ApplyContext,
    target: InvocationId,
    spec: Spec,
    pending: list[Entry],
    callees: dict[int, str],
) -> Spec:
    """Makes retained commands without a result wait for one. The SDK runs such steps again."""
    journal = JournalWriter(context, target, first_progress(spec, False, context.now_ms))
    group = b"" if spec.target.key is None else context.object_of(spec)
    invocation = CommandContext(context, target, spec, journal, group)
    for entry in pending:
        if entry.type == T.CALL_COMMAND:  # it was made, so it isn't made again
            call = pb.CallCommandMessage.FromString(entry.payload)
            callee = parse_invocation_id(callees[call.invocation_id_notification_idx])
            sink = invocation.sink(call.result_completion_id, T.CALL_COMPLETION)
            context.send(callee, Attach(callee, sink, True))
        elif entry.type != T.RUN_COMMAND:
            EFFECTS[entry.type](invocation, Append(entry.type, entry.payload))
    assert spec.prefix is not None
    prefix = msgspec.structs.replace(spec.prefix, journal_length=journal.length)
    return msgspec.structs.replace(spec, prefix=prefix)


def _remove_run(context: ApplyContext, target: InvocationId, row: Completed) -> None:
    store = context.store
    update_indexes(store, target, row.spec, Status.COMPLETED, None)
    store.results.delete(target)
    store.journal.clear(target)
    store.events.clear(target)


def _roll_back_state(context: ApplyContext, group: bytes, journal: list[Entry], cut: int) -> None:
    """Gives each key that the run wrote after the cut the value that it had there."""
    known: dict[bytes, bytes | None] = {}
    written: set[bytes] = set()
    for index, entry in enumerate(journal):
        if entry.type == T.GET_EAGER_STATE_COMMAND:
            read = pb.GetEagerStateCommandMessage.FromString(entry.payload)
            known.setdefault(read.key, read.value.content if read.HasField("value") else None)
        elif entry.type == T.GET_LAZY_STATE_COMMAND:
            key = pb.GetLazyStateCommandMessage.FromString(entry.payload).key
            notification = pb.NotificationMessage.FromString(journal[index + 1].payload)
            known.setdefault(
                key, notification.value.content if notification.HasField("value") else None
            )
        elif entry.type == T.CLEAR_ALL_STATE_COMMAND:
            if index < cut:
                known = dict.fromkeys(known)
            else:
                written |= known.keys()
        elif entry.type in (T.SET_STATE_COMMAND, T.CLEAR_STATE_COMMAND):
            write = pb.SetStateCommandMessage.FromString(entry.payload)  # both have the same key
            if index < cut:
                is_set = entry.type == T.SET_STATE_COMMAND
                known[write.key] = write.value.content if is_set else None
            else:
                known.setdefault(write.key, None)
                written.add(write.key)
    for key in sorted(written):
        if (value := known[key]) is None:
            objects.clear_state(context, group, key)
        else:
            objects.set_state(context, group, key, value)


def _roll_back_promises(
    context: ApplyContext, group: bytes, journal: list[Entry], cut: int
) -> None:
    """Deletes the results of promises that the run used only after the cut."""
    is_kept: dict[str, bool] = {}
    for index, entry in enumerate(journal):
        if entry.type not in _PROMISE_COMMANDS:
            continue
        name = pb.GetPromiseCommandMessage.FromString(entry.payload).key  # all have the same key
        is_empty_peek = entry.type == T.PEEK_PROMISE_COMMAND and (
            pb.NotificationMessage.FromString(journal[index + 1].payload).HasField("void")
        )
        is_kept[name] = is_kept.get(name, False) or (index < cut and not is_empty_peek)
    for name, keeps in is_kept.items():
        if not keeps and objects.peek_promise(context.store, group, name) is not None:
            context.store.promises.delete(group, text_suffix(name))
