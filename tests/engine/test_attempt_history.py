"""The histories of attempts are bounded, and are deleted with their journal."""

from tests.engine import entries as e
from tests.engine.engine_harness import harness_at

from perdure.core.limits import RECORDED_ATTEMPTS_MAX
from perdure.engine.commands.apply_version import ATTEMPT_HISTORIES
from perdure.engine.commands.commands import Purge, PurgeJournal
from perdure.engine.commands.effects import RecordAttempt, RecordRetry
from perdure.engine.tables.attempt_history import AttemptOutcome, EndedAttempt
from perdure.proto.step_reports import HANDLER


def failed(number: int, stacktrace: str = "") -> RecordAttempt:
    attempt = EndedAttempt(number, AttemptOutcome.FAILED, 1, 2, stacktrace=stacktrace)
    return RecordAttempt(1, "charge", attempt)


def test_history_keeps_the_first_and_the_latest_attempts() -> None:
    harness = harness_at(ATTEMPT_HISTORIES)
    id, table = harness.invoke(), harness.partitions[0].store.attempt_histories
    harness.effects(id, *map(failed, [*range(1, 30), 1_000]))
    harness.effects(id, failed(1))  # a resume has reset the worker's count
    ((_, history),) = table.scan(id)
    numbers = [attempt.number for attempt in history.attempts]
    assert len(numbers) == RECORDED_ATTEMPTS_MAX
    assert numbers[:1] + numbers[-3:] == [1, 29, 1_000, 1_001]


def test_repeated_stack_trace_is_stored_once() -> None:
    harness = harness_at(ATTEMPT_HISTORIES)
    id, table = harness.invoke(), harness.partitions[0].store.attempt_histories
    harness.effects(id, *(failed(0, trace) for trace in "aaabbbbbbccc"))
    ((_, history),) = table.scan(id)
    assert "".join(attempt.stacktrace for attempt in history.attempts) == "abc"
    assert "".join(map(history.stacktrace_at, range(RECORDED_ATTEMPTS_MAX))) == "abbbbbbccc"


def test_attempt_keeps_the_time_of_its_first_retry() -> None:
    harness = harness_at(ATTEMPT_HISTORIES)
    id, table = harness.invoke(), harness.partitions[0].store.attempt_histories
    attempt = RecordAttempt(HANDLER, "", failed(1).attempt)
    harness.effects(id, attempt, RecordRetry(5), RecordRetry(9))
    ((_, history),) = table.scan(id)
    assert history.latest.retried_at_ms == 5


def test_history_is_deleted_with_the_journal() -> None:
    harness = harness_at(ATTEMPT_HISTORIES)
    table = harness.partitions[0].store.attempt_histories
    for removal in (Purge, PurgeJournal):
        id = harness.invoke()
        harness.end(id, failed(1), e.output())
        assert table.scan(id)
        harness.operate(removal, id)
        assert not table.scan(id)
    id = harness.invoke(retention=(e.DAY_MS, 0))
    harness.end(id, failed(1), e.output())
    assert not table.scan(id)
