"""Which invocations a new leader takes for interrupted, and how their timelines show it."""

from tests.engine import entries as e
from tests.engine.engine_harness import FIRST_MS, EngineHarness, harness_at

from perdure.admin.api.invocations.attempt_json import history_json
from perdure.admin.api.invocations.attempt_reading import count_attempts
from perdure.core.ids import InvocationId
from perdure.engine.commands.apply_version import ATTEMPT_HISTORIES
from perdure.engine.commands.effects import AttemptFailed, RecordAttempt, RecordRetry
from perdure.engine.tables.attempt_history import AttemptHistory, AttemptOutcome, EndedAttempt
from perdure.engine.tables.journal import AttemptFailure
from perdure.node.invoker.session.attempt_records import find_interruption, record_of_handler
from perdure.node.partition.activity import read_course
from perdure.node.partition.invocation_phases import phases_of

REFUSED = AttemptFailure(500, "refused")


def take_over(harness: EngineHarness, id: InvocationId) -> RecordAttempt | None:
    store = harness.partitions[0].store
    harness.advance(100)
    if effect := find_interruption(store, id, harness.row(id), store.time_ms):
        harness.effects(id, effect)
    return effect


def fail(harness: EngineHarness, id: InvocationId, took_ms: int) -> None:
    record = record_of_handler(harness.now_ms, None, None, REFUSED)
    harness.advance(took_ms)
    harness.effects(id, record, AttemptFailed(REFUSED))


def phases(harness: EngineHarness, id: InvocationId) -> list[tuple[str, int]]:
    course = read_course(harness.partitions[0].store, id, harness.row(id), harness.now_ms, 100)
    return [(kind, ended_at_ms - FIRST_MS) for kind, _, ended_at_ms in phases_of(course)]


def test_invocation_without_a_running_attempt_isnt_interrupted() -> None:
    harness = harness_at(ATTEMPT_HISTORIES)
    queued, backing_off, resumed = (harness.invoke() for _ in range(3))
    harness.effects(backing_off, e.run(1))
    fail(harness, backing_off, 10)
    harness.effects(resumed, e.sleep(1, harness.now_ms + 10))
    harness.suspend(resumed, 1)
    harness.advance(20)
    assert [take_over(harness, id) for id in (queued, backing_off, resumed)] == [None] * 3


def test_each_crash_is_recorded_once() -> None:
    harness = harness_at(ATTEMPT_HISTORIES)
    id = harness.invoke()
    harness.advance(10)
    harness.effects(id, e.run(1))
    assert take_over(harness, id) and not take_over(harness, id)
    harness.effects(id, RecordRetry(harness.now_ms))
    harness.advance(10)
    harness.invoke()  # the last sign of the leader
    assert take_over(harness, id)
    assert phases(harness, id) == [
        *(("work", 10), ("interrupted", 210)),
        *(("work", 220), ("interrupted", 320)),
    ]
    harness.end(id, e.output())
    assert count_attempts(harness.partitions[0].store, id, harness.row(id), None) == 3


def test_repeated_failures_stay_in_the_timeline() -> None:
    harness = harness_at(ATTEMPT_HISTORIES)
    id = harness.invoke()
    for _ in range(2):
        fail(harness, id, 10)
        harness.advance(40)
    harness.effects(id, RecordRetry(harness.now_ms))
    harness.advance(500)
    harness.end(id, e.output())
    assert phases(harness, id) == [
        *(("failed", 10), ("back_off", 50)),
        *(("failed", 60), ("back_off", 100)),
        ("work", 600),
    ]


def test_log_lines_are_hidden_without_the_permission() -> None:
    attempt = EndedAttempt(1, AttemptOutcome.FAILED, 1, 2, logs="a secret")
    history = AttemptHistory("charge", (attempt,), 2, 1, 1)
    (shown,) = history_json(1, history, has_details=True).attempts
    assert shown.are_logs_hidden and "secret" not in repr(shown)
