"""Restarts completed invocations: from the input, or from a position in the journal.

The new invocation starts with copies of the entries ``0..from_index``. Completions of these
commands that arrived later are copied too, behind them. So the replay never waits for results that
are known. If steps are replayed, random seed and pin are those of the old invocation, because the
code must repeat these steps. perdure's SDK changes to a new seed after them (``next_run``).
"""

import msgspec

from perdure.core.hashing import random_seed_of_run
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.actions import Accepted, OperatorResult
from perdure.engine.commands.apply_version import RUNS, SEEDS_BY_TIME
from perdure.engine.commands.commands import Restart
from perdure.engine.invocations.admission import start_or_queue
from perdure.engine.invocations.runs import (
    completion_ids,
    next_run,
    parse_notification,
    write_journal,
)
from perdure.engine.invocations.unique_keys import is_key_held, take_key
from perdure.engine.tables.invocations import (
    Completed,
    HandlerKind,
    Inboxed,
    Prefix,
    Scheduled,
    Source,
    SourceKind,
    Spec,
)
from perdure.engine.tables.journal import Entry
from perdure.proto.frames import MessageType as T
from perdure.proto.frames import is_command

_PREFIX_VERSION_MIN = 6
_WORKFLOWS = (HandlerKind.WORKFLOW_RUN, HandlerKind.WORKFLOW_SHARED)


def restart(context: ApplyContext, command: Restart) -> Accepted | OperatorResult:
    """Accepts the new invocation, or returns why the old one can't be restarted like this."""
    row = context.store.invocations.get(command.id)
    match row:
        case None:
            return OperatorResult.NOT_FOUND
        case Scheduled() | Inboxed():
            return OperatorResult.NOT_STARTED
        case Completed():
            pass
        case _:
            return OperatorResult.NOT_COMPLETED
    return _restart_completed(context, command, row)


def _restart_completed(
    context: ApplyContext, command: Restart, row: Completed
) -> Accepted | OperatorResult:
    old, pin = row.spec, row.progress.pin
    if row.progress.journal_length <= command.from_index:
        return OperatorResult.JOURNAL_TOO_SHORT
    if old.target.kind in _WORKFLOWS:
        return OperatorResult.NOT_RESTARTABLE
    is_resumed = command.from_index > 0
    if is_resumed and (pin is None or pin.protocol_version < _PREFIX_VERSION_MIN):
        return OperatorResult.NOT_RESTARTABLE
    journal = [entry for _, entry in context.store.journal.scan(command.id)]
    entries = _with_completions(journal, command.from_index + 1)
    if entries is None:
        return OperatorResult.NOT_RESTARTABLE
    if context.store.invocations.get(command.new_id) is not None:
        return Accepted(0)  # the request was repeated
    if is_key_held(context, old):
        return OperatorResult.KEY_HELD
    commands = sum(is_command(entry.type) for entry in entries)
    prefix = None
    if is_resumed:
        seed_of = old.prefix.seed_of if old.prefix is not None else command.id
        prefix = Prefix(len(entries), commands, command.pin or pin, seed_of, row.progress.host)
    elif command.pin is not None:
        prefix = Prefix(len(entries), commands, command.pin, command.new_id)
    source = Source(SourceKind.RESTART, command.id, old.target.text())
    retention = (command.completion_retention_ms, command.journal_retention_ms)
    seed = 0
    if context.store.apply_version >= SEEDS_BY_TIME:
        fresh = random_seed_of_run(command.new_id, context.now_ms)
        seed = old.random_seed if is_resumed else fresh
    run = None
    if context.store.apply_version >= RUNS:
        run = next_run(context, command.new_id, command.id, old, commands - 1)
        seed = run.retained[0].seed if run.retained else run.seed
        context.store.invocations.put(
            command.id, msgspec.structs.replace(row, rerun_as=command.new_id)
        )
    spec = Spec(
        context.lsn,
        old.target,
        source,
        None,
        context.now_ms,
        0,
        None,
        *retention,
        prefix,
        random_seed=seed,
        flow=old.flow,
        labels=old.labels,
        unique=old.unique,
        run=run,
    )
    write_journal(context, command.new_id, entries)
    start_or_queue(context, command.new_id, spec, has_attachers=False)
    take_key(context, command.new_id, spec)
    return Accepted(0)


def _with_completions(journal: list[Entry], length: int) -> list[Entry] | None:
    """Returns the first ``length`` entries, and later completions of their commands.

    Returns None if a completion never arrived.
    """
    prefix, suffix = journal[:length], journal[length:]
    pending_ids: set[int] = set()
    for entry in prefix:
        if is_command(entry.type):
            pending_ids |= completion_ids(entry)
        else:
            pending_ids.discard(parse_notification(entry).completion_id)
    late: list[Entry] = []
    for entry in suffix:
        if not is_command(entry.type) and entry.type != T.SIGNAL_NOTIFICATION:
            completion_id = parse_notification(entry).completion_id
            if completion_id in pending_ids:
                pending_ids.discard(completion_id)
                late.append(entry)
    return None if pending_ids else [*prefix, *late]
