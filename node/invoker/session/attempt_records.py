"""Builds entries for the attempt history, which shows when, where and how each attempt ended."""

import os
import socket
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from perdure.core.ids import InvocationId
from perdure.core.limits import EVENT_TEXT_CHARACTERS_MAX
from perdure.engine.commands.effects import Effect, RecordAttempt
from perdure.engine.tables.attempt_history import AttemptOutcome, EndedAttempt
from perdure.engine.tables.invocations import Invoked, Worker
from perdure.engine.tables.journal import AttemptFailure
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto.frames import MessageType, is_command
from perdure.proto.step_reports import HANDLER, AttemptReport, decode_report

# Twice the SDK's own limit, to allow for codec overhead: truncated ciphertext is useless.
_TEXT_CHARACTERS_MAX = 2 * EVENT_TEXT_CHARACTERS_MAX
_NAME_CHARACTERS_MAX = 256
_REPORTS_PER_RECORD = 16
# How far back to search the journal for the last entry that an attempt wrote.
_ENTRIES_SEARCHED_MAX = 1_000


def record_of_report(report: AttemptReport, worker: Worker | None) -> RecordAttempt:
    """Converts an SDK's report into an effect that extends the attempt history.

    Long texts are truncated. If ``worker`` is given, its host and PID replace the reported ones.
    """
    host, pid = report.host[:_NAME_CHARACTERS_MAX], report.pid
    if worker is not None:  # A worker without an id runs in this process.
        host, pid = (
            (worker.machine, worker.pid) if worker.id else (socket.gethostname(), os.getpid())
        )
    attempt = EndedAttempt(
        report.number,
        AttemptOutcome.SUCCEEDED if report.is_success else AttemptOutcome.FAILED,
        report.started_at_ms,
        report.ended_at_ms,
        host,
        pid,
        report.message[:_TEXT_CHARACTERS_MAX],
        report.stacktrace[:_TEXT_CHARACTERS_MAX],
        report.logs[:_TEXT_CHARACTERS_MAX],
    )
    return RecordAttempt(report.completion, report.name[:_NAME_CHARACTERS_MAX], attempt)


def records_of_reports(
    reports: Sequence[AttemptReport], worker: Worker | None
) -> Iterator[list[Effect]]:
    """Converts attempt reports to effects, yielding one batch per log record."""
    for first in range(0, len(reports), _REPORTS_PER_RECORD):
        batch = reports[first : first + _REPORTS_PER_RECORD]
        yield [record_of_report(report, worker) for report in batch]


def record_of_handler(
    started_at_ms: int,
    worker: Worker | None,
    report: AttemptReport | None,
    failure: AttemptFailure | None = None,
    *,
    number: int = 0,
    is_disconnected: bool = False,
) -> RecordAttempt:
    """Returns the effect that adds an attempt to the handler's attempt history.

    ``report`` holds any details that the SDK sent about the attempt. ``number`` is the session's
    count, which includes the attempts that never reached the service.
    """
    effect = record_of_report(report or AttemptReport(HANDLER), worker)
    attempt = replace(effect.attempt, number=number, started_at_ms=started_at_ms)
    if failure is None:
        return replace(effect, attempt=attempt)
    attempt = replace(
        attempt,
        outcome=AttemptOutcome.DISCONNECTED if is_disconnected else AttemptOutcome.FAILED,
        message=failure.message[:_TEXT_CHARACTERS_MAX],
        stacktrace=attempt.stacktrace or failure.stacktrace,
    )
    return RecordAttempt(HANDLER, (failure.command_name or "")[:_NAME_CHARACTERS_MAX], attempt)


def restore_step_error(
    store: PartitionStore, id: InvocationId, completion: int, failure: AttemptFailure
) -> AttemptFailure:
    """Returns ``failure`` with the step's last error restored from the attempt history.

    After a restart or failover, the worker no longer has that error. It reports only that the step
    is "waiting for its next attempt". If the history has no error, ``failure`` is unchanged.
    """
    history = store.attempt_histories.get(id, index_suffix(completion))
    if history is None or history.step != failure.command_name or not history.latest.message:
        return failure
    return replace(failure, message=history.latest.message, stacktrace=history.latest.stacktrace)


def find_interruption(
    store: PartitionStore, id: InvocationId, row: Invoked, leader_seen_at_ms: int
) -> RecordAttempt | None:
    """Detects whether a leader change interrupted an attempt.

    Returns an effect that records the interruption, or None if no attempt seems to have been
    running.

    This is a heuristic. Attempt starts aren't always logged, and the ``Invoked`` state also covers
    invocations that are queued or backing off. Any activity recorded since the previous attempt
    ended is taken as evidence of a running attempt.
    """
    progress, idle_at_ms = row.progress, 0
    if event := store.events.get(id, index_suffix(max(progress.event_count - 1, 0))):
        idle_at_ms = event.appended_at_ms
    traces = [_find_last_entry_time(store, id, row)]
    if history := store.attempt_histories.get(id, index_suffix(HANDLER)):
        idle_at_ms = max(idle_at_ms, history.recorded_at_ms)
        if history.latest.retried_at_ms and idle_at_ms == history.recorded_at_ms:
            # A retry may start before the record of the previous attempt is applied.
            traces.append(max(history.latest.retried_at_ms, idle_at_ms + 1))
    worker = progress.steps.worker if progress.steps is not None else None
    if worker is not None and progress.steps is not None and progress.steps.report:
        traces.append(decode_report(progress.steps.report).since_ms)
    if not (traces := [at_ms for at_ms in traces if at_ms > idle_at_ms]):
        return None
    attempt = EndedAttempt(
        0,
        AttemptOutcome.LEADER_LOST,
        min(traces) if idle_at_ms else progress.started_at_ms,
        max(*traces, leader_seen_at_ms),
        worker.machine if worker is not None else "",
        worker.pid if worker is not None else 0,
    )
    return RecordAttempt(HANDLER, "", attempt)


def _find_last_entry_time(store: PartitionStore, id: InvocationId, row: Invoked) -> int:
    """Returns when this run last recorded a command or a step result.

    Only recent journal entries are searched. Returns 0 if none of them matches.
    """
    length, prefix = row.progress.journal_length, row.spec.prefix
    first = max(prefix.journal_length if prefix is not None else 1, length - _ENTRIES_SEARCHED_MAX)
    for index in reversed(range(first, length)):
        entry = store.journal.get(id, index_suffix(index))
        if entry and (is_command(entry.type) or entry.type == MessageType.RUN_COMPLETION):
            return entry.appended_at_ms
    return 0
