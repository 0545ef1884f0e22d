"""Reads an invocation's attempt histories, and identifies the step or handler that is failing."""

import re
from collections.abc import Iterator
from itertools import islice
from typing import Any

from msgspec.structs import replace

from perdure.admin.api.invocations.running_steps import report_of
from perdure.core.ids import InvocationId
from perdure.core.limits import MIB
from perdure.engine.outcomes import outcome_of
from perdure.engine.tables.attempt_history import AttemptHistory, AttemptOutcome
from perdure.engine.tables.futures import Future
from perdure.engine.tables.invocations import (
    Completed,
    Failure,
    Inboxed,
    Invocation,
    InvocationOutcome,
    Paused,
    RunningSteps,
    Scheduled,
)
from perdure.engine.tables.journal import completion_suffix
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.invoker.session.session_statistics import SessionStatistics
from perdure.node.partition.invocation_phases import InvocationTimeline
from perdure.proto.frames import MessageType
from perdure.proto.journal_commands import decode_entry
from perdure.proto.step_reports import HANDLER, encode_report

# One response reads at most this many histories, and stops early if their texts are this large.
_HISTORIES_MAX = 300
_HISTORY_BYTES_MAX = 4 * MIB
_CIPHERTEXT = re.compile(r": [A-Za-z0-9+/=]*\]")


def count_attempts(
    store: PartitionStore, id: InvocationId, row: Invocation, session: SessionStatistics | None
) -> int:
    """Returns how many times an invocation has been attempted, or 0 if that is unknown.

    ``session`` is kept only in memory, so its count can miss earlier attempts. The stored attempt
    history is therefore read too, and the higher count is returned.
    """
    known = session.attempts if session is not None else 0
    if isinstance(row, Scheduled | Inboxed) or not row.progress.has_attempt_history:
        return known
    if (history := store.attempt_histories.get(id, index_suffix(HANDLER))) is None:
        return known
    if session is not None and session.is_backing_off:
        return max(known, history.latest.number)
    has_another = (
        history.latest.retried_at_ms > 0
        or row.progress.command_count > history.command_count
        or (session is not None and session.is_running)
    )
    return max(known, history.latest.number + has_another)


def renumber_steps(
    store: PartitionStore, id: InvocationId, steps: RunningSteps | None, awaited: Future | None
) -> RunningSteps | None:
    """Returns ``steps`` with the attempt numbers that their histories use.

    A worker counts from 1 again when a step that paused its invocation is resumed, whereas the
    history keeps counting. Until that step fails again, only ``awaited`` has its completion ID.
    """
    if steps is None or not steps.report:
        return steps
    report = report_of(steps)
    counts = {each.completion: each for each in report.failed_attempts}
    attempt = 0
    for completion in islice(dict.fromkeys([*counts, *_completions_in(awaited)]), _HISTORIES_MAX):
        history = store.attempt_histories.get(id, index_suffix(completion))
        if history is None or history.latest.outcome != AttemptOutcome.FAILED:
            continue
        own = counts.get(completion)
        reported = own.count if own is not None else 0
        failures = max(reported, history.latest.number)
        if own is not None:
            counts[completion] = replace(own, count=failures)
        if (history.step, reported + 1) == (report.step, report.attempt):
            attempt = attempt or failures + 1
    report = replace(report, attempt=attempt or report.attempt, failed_attempts=(*counts.values(),))
    return replace(steps, report=encode_report(report))


def read_histories(
    store: PartitionStore, id: InvocationId, course: InvocationTimeline
) -> dict[int, AttemptHistory]:
    """Returns the attempt histories of an invocation's handler and steps, keyed by completion ID.

    Their number and total size are capped, so the most useful are read first: the handler's (under
    the key ``HANDLER``), then the histories of failing steps, and then the most recent steps.
    """
    histories: dict[int, AttemptHistory] = {}
    if isinstance(course.row, Scheduled | Inboxed) or not course.row.progress.has_attempt_history:
        return histories
    failing = [each.completion for each in report_of(course.row.progress.steps).failed_attempts]
    size = 0
    for completion in dict.fromkeys([HANDLER, *failing, *_latest_steps(course)]):
        if history := store.attempt_histories.get(id, index_suffix(completion)):
            histories[completion] = history
            size += sum(attempt.text_size for attempt in history.attempts)
            if len(histories) == _HISTORIES_MAX or size > _HISTORY_BYTES_MAX:
                break
    return histories


def find_failing(
    store: PartitionStore,
    id: InvocationId,
    course: InvocationTimeline,
    histories: dict[int, AttemptHistory],
) -> int | None:
    """Finds the attempt history that explains why an invocation is failing or has failed.

    Returns the history's key in ``histories``: a step's completion ID, or ``HANDLER`` if the
    handler itself failed. Returns None if no recorded failure explains the current state.
    """
    row = course.row
    if isinstance(row, Scheduled | Inboxed):
        return None
    failed = {
        completion: history
        for completion, history in histories.items()
        if history.latest.outcome == AttemptOutcome.FAILED
    }
    handler = failed.pop(HANDLER, None)
    if isinstance(row, Completed):
        result = store.results.get(id)
        if not isinstance(result, Failure) or outcome_of(row, result) != InvocationOutcome.FAILED:
            return None
        steps = [each for each in _steps_failed_with(course, result) if each in failed]
    else:
        retried = {each.completion for each in report_of(row.progress.steps).failed_attempts}
        steps = [
            completion
            for completion, history in failed.items()
            if store.notifications.get(id, completion_suffix(completion)) is None
            and (completion in retried or (handler is not None and handler.step == history.step))
        ]
        if isinstance(row, Paused):  # prefer the cause to a sibling that is only backing off
            steps = [each for each in steps if each not in retried] or steps
    if steps:
        return max(steps, key=lambda completion: failed[completion].recorded_at_ms)
    is_current = handler is not None and handler.command_count >= row.progress.command_count
    return HANDLER if is_current else None


def _completions_in(future: Future | None) -> Iterator[int]:
    if future is not None:
        yield from future.completions[:_HISTORIES_MAX]
        for nested in future.nested:
            yield from _completions_in(nested)


def _steps_failed_with(course: InvocationTimeline, result: Failure) -> Iterator[int]:
    """Yields the completion IDs of steps whose error became the handler's result."""
    for entry in course.entries:
        is_result = entry.type == MessageType.RUN_COMPLETION
        message: Any = decode_entry(entry.type, entry.payload) if is_result else None
        if message is not None and message.HasField("failure"):
            # Encrypting the same message twice gives different ciphertexts, so ignore them.
            texts = (_CIPHERTEXT.sub("", each.message) for each in (message.failure, result))
            if len(set(texts)) == 1:
                yield message.completion_id


def _latest_steps(course: InvocationTimeline) -> Iterator[int]:
    """Yields the completion IDs of the most recent steps, newest first. IDs may be repeated."""
    for entry in reversed(course.entries):
        if entry.type in (MessageType.RUN_COMMAND, MessageType.RUN_COMPLETION):
            message: Any = decode_entry(entry.type, entry.payload)
            if message is not None:
                is_command = entry.type == MessageType.RUN_COMMAND
                yield message.result_completion_id if is_command else message.completion_id
