"""Marks an invocation whose handler was replayed with different arguments.

A deploy may change arguments on purpose, so only an invocation that has run on a single deployment
is marked. The mark is part of the invocation's row, and therefore outlives the journal.
"""

from msgspec.structs import replace

from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.actions import ArgumentsChanged
from perdure.engine.commands.apply_version import CHANGED_ARGUMENTS
from perdure.engine.commands.effects import NoteChangedArguments
from perdure.engine.invocations.journal_writer import JournalWriter
from perdure.engine.invocations.transition_types import Handover
from perdure.engine.tables.invocations import ChangedArguments, Completed, Pin, Progress


def can_mark(progress: Progress, deployment_id: str) -> bool:
    """Returns whether an invocation is unmarked, and this deployment has recorded its journal."""
    return (
        progress.pin is not None
        # The pin follows a move only with the next journal entry, which comes after the replay.
        and progress.pin.deployment_id == deployment_id
        and progress.code_move is None
        and progress.changed_arguments is None
    )


def mark(
    context: ApplyContext, journal: JournalWriter, attempt: Pin, effect: NoteChangedArguments
) -> None:
    """Applies a report from an attempt, unless the invocation is marked already or has moved."""
    is_available = context.store.apply_version >= CHANGED_ARGUMENTS
    if is_available and can_mark(journal.progress(), attempt.deployment_id):
        journal.changed_arguments = ChangedArguments(context.now_ms, effect.location, effect.index)
        context.actions.append(ArgumentsChanged())


def carry_over(handover: Handover) -> None:
    """Passes the mark on to an unfinished invocation's next run, which has another journal."""
    changed = handover.row.progress.changed_arguments
    if changed is not None and not isinstance(handover.row, Completed):
        handover.set_prefix(changed_arguments=replace(changed, index=None))
