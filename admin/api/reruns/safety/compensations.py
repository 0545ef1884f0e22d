"""Reads from a journal which compensations have failed, and how they can be repeated.

The best way is to *resume* the saga, by rerunning its invocation from the step or call that failed.
That also runs the compensations that were skipped. It isn't safe if the handler went on to other
work, which would run twice. A failed call is then retried by itself, provided that nothing was
skipped. In any other case, the saga is *stuck* until a person has dealt with it.
"""

from collections.abc import Iterator
from typing import Any, Literal, NamedTuple

import msgspec

from perdure.admin.api.reruns.safety.started_steps import has_started_step
from perdure.core.ids import InvocationId
from perdure.engine.invocations.children import callees
from perdure.engine.invocations.notifications import output_ending
from perdure.engine.tables.invocations import Completed, HandlerKind, Invocation, first_run_of
from perdure.engine.tables.journal import Entry
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.workflow_uses import handler_kind
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType as T
from perdure.proto.frames import is_command
from perdure.proto.journal_commands import decode_entry
from perdure.proto.runs import MARKERS, Ending

SagaState = Literal["done", "resumable", "resumed", "stuck"]

_OPERATIONS = (T.RUN_COMMAND, T.CALL_COMMAND, T.ONE_WAY_CALL_COMMAND)
_RESULTS = (T.RUN_COMPLETION, T.CALL_COMPLETION)
BUILTIN_PREFIX = "perdure."


class Cleanup(msgspec.Struct, frozen=True):
    """A failed compensation: either a call to retry, or an invocation whose saga to resume."""

    id: str
    origin_id: str
    is_saga: bool = False


class SagaStatus(NamedTuple):
    """What an invocation's sagas still need, apart from calls that are retried by themselves."""

    state: SagaState = "done"
    # The journal index to resume from, and the callee if that entry is a call.
    entry: int = 0
    call: InvocationId | None = None


class Operation(NamedTuple):
    """A step or call in a journal."""

    entry: int
    command_number: int
    has_failed: bool
    callee: InvocationId | None = None
    is_compensation: bool = False
    # The callee may serve other calls too, or run only once however often it is called.
    may_be_shared: bool = False


def read_operations(journal: list[Entry]) -> Iterator[Operation]:
    """Yields the steps of a handler, and its calls to other handlers."""
    results = (pb.NotificationMessage.FromString(e.payload) for e in journal if e.type in _RESULTS)
    failed = {result.completion_id for result in results if result.HasField("failure")}
    called = callees(journal)
    commands = ((index, entry) for index, entry in enumerate(journal) if is_command(entry.type))
    for number, (index, entry) in enumerate(commands):
        if entry.type not in _OPERATIONS:
            continue
        message: Any = decode_entry(entry.type, entry.payload)
        has_failed = entry.type != T.ONE_WAY_CALL_COMMAND and message.result_completion_id in failed
        if entry.type == T.RUN_COMMAND:
            if message.name not in MARKERS:
                yield Operation(index, number, has_failed)
        elif not message.service_name.startswith(BUILTIN_PREFIX):
            call = entry.call
            callee = called.get(
                message.invocation_id_notification_idx, call.child if call else None
            )
            may_be_shared = (
                call is None
                or call.coalescing is not None
                or handler_kind(call.kind) == HandlerKind.WORKFLOW_RUN
                or message.HasField("idempotency_key")
            )
            yield Operation(
                index, number, has_failed, callee, message.is_compensation, may_be_shared
            )


def read_saga(store: PartitionStore, id: InvocationId, row: Invocation) -> SagaStatus:
    """Returns what the sagas of an invocation still need. A rerun takes over that question."""
    if not isinstance(row, Completed) or row.rerun_as is not None:
        return SagaStatus()
    if not row.progress.journal_length:  # The flag outlives the journal.
        return SagaStatus("done" if row.progress.saga_flag is None else "stuck")
    if (ending := _ending_of(store, id, row)) == Ending():
        return SagaStatus()
    journal = [entry for _, entry in store.journal.scan(id)]
    operations = [*read_operations(journal)]
    failed = ending.failed_compensations
    if not _reports_failures(journal):
        failed = _guess_failed(operations, ending)
    if not failed:
        return SagaStatus("stuck" if ending.skipped_compensations else "done")
    start = min(failed)
    later = [each for each in operations if each.command_number >= start]
    failures = [each for each in later if each.has_failed]
    if failures and not row.is_success:
        first = failures[0]
        repeated = later[later.index(first) + 1 :]
        is_final = all(each.has_failed and each.callee is None for each in repeated)
        # Any additional failure is other work, which the handler began after catching the error.
        is_final &= len(failures) <= len(failed)
        # A cancelled step has no result either, so only the SDK knows whether any were running.
        if ending.has_concurrent_steps and _has_open_step(journal, first.entry):
            is_final = False
        if is_final and not (first.may_be_shared or has_started_step(journal[first.entry :])):
            return SagaStatus("resumable", first.entry, first.callee)
    calls = {each.command_number for each in failures if each.is_compensation}
    is_covered = calls.issuperset(failed) and not ending.skipped_compensations
    return SagaStatus("done" if is_covered else "stuck")


def _has_open_step(journal: list[Entry], cut: int) -> bool:
    """Returns whether a rerun from ``cut`` would keep a step without keeping a result for it."""
    steps: set[int] = set()
    for index, entry in enumerate(journal):
        if entry.type == T.RUN_COMMAND and index < cut:
            steps.add(pb.RunCommandMessage.FromString(entry.payload).result_completion_id)
        elif entry.type == T.RUN_COMPLETION:
            result = pb.NotificationMessage.FromString(entry.payload)
            if index < cut or not result.HasField("failure"):
                steps.discard(result.completion_id)
    return bool(steps)


def _reports_failures(journal: list[Entry]) -> bool:
    output = next(entry for entry in reversed(journal) if entry.type == T.OUTPUT_COMMAND)
    fields = msgspec.msgpack.decode(pb.OutputCommandMessage.FromString(output.payload).ending)
    return len(fields) > Ending.__struct_fields__.index("failed_compensations")


def _guess_failed(operations: list[Operation], ending: Ending) -> tuple[int, ...]:
    """Finds a compensation that ended a run, which SDKs before 0.8.0 don't report."""
    if not (operations and ending.undone):
        return ()
    last = operations[-1]
    may_compensate = last.is_compensation or last.callee is None
    is_late = last.command_number >= min(start for _, start in ending.undone)
    return (last.command_number,) if last.has_failed and may_compensate and is_late else ()


def has_compensated(store: PartitionStore, id: InvocationId, row: Invocation) -> bool:
    """Returns whether a saga of a completed invocation has run compensations."""
    return bool(_ending_of(store, id, row).undone)


def has_succeeded_saga(store: PartitionStore, id: InvocationId, row: Invocation) -> bool:
    """Returns whether a completed invocation has reported a saga whose work still stands."""
    return _ending_of(store, id, row).succeeded_sagas > 0


def was_cut_short(journal: list[Entry]) -> bool:
    """Returns whether a run has steps or calls, but no Output to report on its sagas."""
    has_output = any(entry.type == T.OUTPUT_COMMAND for entry in reversed(journal))
    return not has_output and any(read_operations(journal))


def is_cleanup_run(store: PartitionStore, id: InvocationId, row: Invocation) -> bool:
    """Returns whether an invocation is a rerun that started after a saga had failed."""
    kept = kept_commands(row)
    return kept > 0 and any(start <= kept + 1 for _, start in _ending_of(store, id, row).undone)


def kept_commands(rerun: Invocation | None) -> int:
    """Returns how many commands a rerun has retained, not counting the input.

    Continuing under the same ID doesn't change this, because it repeats nothing.
    """
    return first_run_of(rerun.spec).kept_commands if rerun is not None else 0


def _ending_of(store: PartitionStore, id: InvocationId, row: Invocation) -> Ending:
    for index in reversed(range(row.progress.journal_length if isinstance(row, Completed) else 0)):
        entry = store.journal.get(id, index_suffix(index))
        if entry is not None and is_command(entry.type):
            ending = output_ending(entry.payload) if entry.type == T.OUTPUT_COMMAND else None
            return ending or Ending()
    return Ending()
