"""Reruns an invocation from a given command, retaining the earlier journal entries.

- An unfinished invocation is rerun under its own id, and keeps its callers, lock and unique key.
- An invocation that continues from its failure *keeps its identity*: its id, source, caller,
  idempotency key and signals. Before apply version 12, it was rerun like any completed one.
- A completed workflow is also rerun under its own id, and the rerun replaces the original.
- Any other completed invocation is rerun under a new id.

This module also implements ``Restart``, the equivalent operation in Restate's API. Unlike a rerun,
a restart can retain only commands that have a result.
"""

from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.actions import Accepted, OperatorResult
from perdure.engine.commands.apply_version import KEPT_IDENTITY, LIFECYCLE
from perdure.engine.commands.commands import Rerun, Restart
from perdure.engine.invocations import late_results, legacy
from perdure.engine.invocations.kept_entries import (
    completion_ids,
    has_unknown_callee,
    retain,
    retain_completed,
)
from perdure.engine.invocations.key_holders import is_key_contested
from perdure.engine.invocations.runs import begin_run, inherited
from perdure.engine.invocations.transition_types import RerunHandover
from perdure.engine.invocations.workflow_uses import is_reserved, is_superseded
from perdure.engine.tables.invocations import (
    Completed,
    HandlerKind,
    Inboxed,
    Scheduled,
    Started,
)
from perdure.engine.tables.journal import Entry
from perdure.proto.frames import is_command

_PREFIX_VERSION_MIN = 6  # The oldest service protocol version that can replay a retained prefix.
_WORKFLOWS = (HandlerKind.WORKFLOW_RUN, HandlerKind.WORKFLOW_SHARED)


def rerun(context: ApplyContext, command: Rerun) -> Accepted | OperatorResult:
    """Starts a rerun, or returns the reason for rejecting the request.

    The reason is ``OperatorResult.COMPLETED`` if the command tries to interrupt a finished run, or
    to retry an invocation that has already been rerun.

    A command that gives the rerun a new id is safe to repeat.
    """
    row = context.store.invocations.get(command.id)
    if row is None:
        return OperatorResult.NOT_FOUND
    if isinstance(row, Scheduled | Inboxed) or row.spec.accepted_lsn != command.accepted_lsn:
        return OperatorResult.NOT_COMPLETED
    if isinstance(row, Completed):
        if row.rerun_as == command.new_id:
            return Accepted(0)  # the request was repeated
        if command.interrupts or (command.is_retry and row.rerun_as is not None):
            return OperatorResult.COMPLETED
    elif not command.interrupts:
        return OperatorResult.NOT_COMPLETED
    if (obstacle := _find_obstacle(context, command, row)) is not None:
        return obstacle
    journal = [entry for _, entry in context.store.journal.scan(command.id)]
    late = late_results.read(context.store, command.id, journal)
    entries, pending = retain(context, journal, late, command, _keeps_identity(context, command))
    if isinstance(row, Completed) and has_unknown_callee(entries, pending):
        return OperatorResult.NOT_RESTARTABLE
    if isinstance(row, Completed) and context.store.apply_version < LIFECYCLE:
        legacy.rerun(context, command, row, journal, entries, pending)
    else:
        begin_run(_hand_over(context, command, row, journal, entries, pending))
    return Accepted(0)


def restart(context: ApplyContext, command: Restart) -> Accepted | OperatorResult:
    """Restarts a completed invocation under a new id, or returns why the restart was rejected."""
    store = context.store
    row = store.invocations.get(command.id)
    if row is None:
        return OperatorResult.NOT_FOUND
    if isinstance(row, Scheduled | Inboxed):
        return OperatorResult.NOT_STARTED
    if not isinstance(row, Completed):
        return OperatorResult.NOT_COMPLETED
    if row.progress.journal_length <= command.from_index:
        return OperatorResult.JOURNAL_TOO_SHORT
    pin = row.progress.pin
    can_replay = pin is not None and pin.protocol_version >= _PREFIX_VERSION_MIN
    if row.spec.target.kind in _WORKFLOWS or (command.from_index and not can_replay):
        return OperatorResult.NOT_RESTARTABLE
    journal = [entry for _, entry in store.journal.scan(command.id)]
    keeps_awakeables = command.keeps_awakeables and store.apply_version >= LIFECYCLE
    late = late_results.read(store, command.id, journal)
    entries = retain_completed([*journal, *late], command.from_index + 1, keeps_awakeables)
    if entries is None:
        return OperatorResult.NOT_RESTARTABLE
    if store.invocations.get(command.new_id) is not None:
        return Accepted(0)  # the request was repeated
    if is_key_contested(context, row):
        return OperatorResult.KEY_HELD
    if store.apply_version < LIFECYCLE:
        legacy.restart(context, command, row, entries)
        return Accepted(0)
    handover = _hand_over(context, _as_rerun(command, row), row, journal, entries, [])
    # On Restate's server, starting a workflow again is an error, and its SDKs may rely on that.
    handover.attaches_to_workflows = keeps_awakeables
    begin_run(handover)
    return Accepted(0)


def _find_obstacle(
    context: ApplyContext, command: Rerun, row: Started | Completed
) -> OperatorResult | None:
    if not 0 < command.cut <= row.progress.journal_length:
        return OperatorResult.JOURNAL_TOO_SHORT
    is_workflow = row.spec.target.kind == HandlerKind.WORKFLOW_RUN
    if command.interrupts or is_workflow or _keeps_identity(context, command):
        has_valid_id = command.new_id == command.id
    else:
        has_valid_id = context.store.invocations.get(command.new_id) is None
    if not has_valid_id:
        return OperatorResult.NOT_RESTARTABLE
    if is_workflow and (
        is_superseded(context.store, command.id, row.spec) or is_reserved(context.store, row.spec)
    ):
        return OperatorResult.SUPERSEDED
    return OperatorResult.KEY_HELD if is_key_contested(context, row) else None


def _keeps_identity(context: ApplyContext, command: Rerun) -> bool:
    is_in_place = command.continues and command.new_id == command.id and not command.interrupts
    return is_in_place and context.store.apply_version >= KEPT_IDENTITY


def _as_rerun(command: Restart, row: Completed) -> Rerun:
    return Rerun(
        command.id,
        row.spec.accepted_lsn,
        command.new_id,
        command.from_index + 1,
        command.pin or (row.progress.pin if command.from_index else None),
        command.completion_retention_ms,
        command.journal_retention_ms,
        declared_input=row.spec.run.declared_input if row.spec.run is not None else None,
        keeps_awakeables=command.keeps_awakeables,
        options=command.options,
        failure_retention_ms=command.failure_retention_ms,
    )


def _hand_over(
    context: ApplyContext,
    command: Rerun,
    row: Started | Completed,
    journal: list[Entry],
    entries: list[Entry],
    pending: list[Entry],
) -> RerunHandover:
    commands = [entry for entry in entries[1:] if is_command(entry.type)]
    return RerunHandover(
        **inherited(context, command.id, row, command.new_id, command.pin),
        journal=journal,
        entries=entries,
        command=command,
        last_command=len(commands),
        last_completion=max((id for entry in commands for id in completion_ids(entry)), default=0),
        pending=pending,
        attaches_to_workflows=True,
        keeps_identity=_keeps_identity(context, command),
    )
