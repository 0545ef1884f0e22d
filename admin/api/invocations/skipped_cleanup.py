"""Describes the cleanup that an invocation has left undone."""

import msgspec

from perdure.core.errors import ServiceUnreachable
from perdure.core.ids import InvocationId
from perdure.engine.invocations.notifications import output_ending
from perdure.engine.tables.invocations import Completed, Invocation, InvocationOutcome, saga_flag_of
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto.frames import MessageType, is_command

# Late notifications can follow a journal's last command. This bounds the search for it.
_ENTRIES_MAX = 1_000
_MISSED = "; the handler never received this cancellation, so no cleanup ran"
_ENCODED = "a payload codec has encoded this report. See the worker's log, or decode the journal"


def read_saga_reports(row: Invocation) -> list[str]:
    """Returns the latest reports of an invocation's incomplete sagas."""
    flag = saga_flag_of(row)
    return [*dict.fromkeys(map(_decode_report, flag.reports))] if flag is not None else []


def describe_missed_cancel(store: PartitionStore, id: InvocationId, row: Completed) -> str:
    """Returns a clause for the status reason if a cancelled handler couldn't clean up, or ""."""
    progress = row.progress
    has_run = progress.command_count > 1 or progress.event_count > 0
    if row.outcome != InvocationOutcome.CANCELLED or not has_run:
        return ""
    for index in reversed(range(progress.journal_length)[-_ENTRIES_MAX:]):
        entry = store.journal.get(id, index_suffix(index))
        if entry is None or not is_command(entry.type):
            continue
        if entry.type != MessageType.OUTPUT_COMMAND:  # The server has ended the invocation.
            return _describe_forced_end(store, id, row)
        ending = output_ending(entry.payload)
        has_missed = ending is not None and ending.has_missed_cancel
        return f"{_MISSED}, except in any other tasks" if has_missed else ""
    return ""


def _describe_forced_end(store: PartitionStore, id: InvocationId, row: Completed) -> str:
    event = store.events.get(id, index_suffix(max(row.progress.event_count - 1, 0)))
    failure = event.failure if event is not None else None
    if row.progress.host and failure is not None and failure.error_code == ServiceUnreachable.code:
        return f"; it couldn't finish cleaning up, because {failure.message}"
    return _MISSED


def _decode_report(payload: bytes) -> str:
    try:
        return msgspec.json.decode(payload, type=str)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return _ENCODED
