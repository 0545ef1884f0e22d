"""Retries after failed attempts: the two counters, the delays, and the end of retries."""

import time

import pytest
from msgspec.structs import replace

from perdure.engine.commands.effects import AttemptFailed, Fail, PauseAttempt
from perdure.engine.tables.invocations import Failure
from perdure.engine.tables.journal import AttemptFailure
from perdure.node.invoker.protocol.attempt_protocol import Behavior, Failed
from perdure.node.invoker.retries import (
    RETRY_DELAY_MS_MAX,
    GiveUp,
    Retry,
    RetryState,
    retry_after_ms,
)
from perdure.node.registry.model import InvocationRetryPolicy, OnMaxAttempts

POLICY = InvocationRetryPolicy(
    initial_interval_ms=100, exponentiation_factor=2, interval_ms_max=300, attempts_max=4
)
FAILURE = AttemptFailure(500, "no", "stack", "RT0007")


class LargestJitter:
    """Returns the largest jitter each time."""

    def bits(self, count: int) -> int:
        return 0

    def jitter(self, upper: float) -> float:
        return upper


def fail(
    state: RetryState,
    failed: Failed | None = None,
    policy: InvocationRetryPolicy = POLICY,
) -> Retry | GiveUp:
    return state.on_failed(failed or Failed(failure=FAILURE), policy, LargestJitter())


def delays(state: RetryState, count: int) -> list[float]:
    found: list[float] = []
    for _ in range(count):
        decision = fail(state)
        assert isinstance(decision, Retry)
        found.append(decision.delay_ms)
    return found


def test_schedule_with_jitter_on_top() -> None:
    assert delays(RetryState(), 3) == [130, 260, 390]


def test_small_delays_get_three_milliseconds_of_jitter() -> None:
    policy = replace(POLICY, initial_interval_ms=1)
    decision = fail(RetryState(), policy=policy)
    assert isinstance(decision, Retry)
    assert decision.delay_ms == 4


def test_exhausted_retries_pause_by_default() -> None:
    state = RetryState()
    delays(state, 3)
    assert fail(state) == GiveUp(PauseAttempt(FAILURE))


def test_exhausted_retries_fail_with_the_last_error() -> None:
    state = RetryState()
    delays(state, 3)
    last = AttemptFailure(503, "last", "stack")
    ended = Fail(Failure(503, "last", (), "stack"), last)
    policy = replace(POLICY, on_max_attempts=OnMaxAttempts.KILL)
    assert fail(state, Failed(failure=last), policy) == GiveUp(ended)


@pytest.mark.parametrize("attempts_max", [0, 1])
def test_policy_with_a_single_attempt(attempts_max: int) -> None:
    policy = replace(POLICY, attempts_max=attempts_max)
    assert isinstance(fail(RetryState(), policy=policy), GiveUp)


def test_progress_does_not_reset_the_retries() -> None:
    state = RetryState()
    for _ in range(3):
        state.on_progress(True)
        assert isinstance(fail(state), Retry)
    state.on_progress(True)
    assert isinstance(fail(state), GiveUp)


def test_delay_from_the_service_is_exact_and_uncounted() -> None:
    state = RetryState()
    asked = Failed(failure=FAILURE, retry_after_ms=70)
    for _ in range(100):
        decision = fail(state, asked)
        assert isinstance(decision, Retry)
        assert decision.delay_ms == 70
    assert state.retries == 0
    assert state.failures_since_command == 100
    assert delays(state, 3) == [130, 260, 390]


def test_longest_delay() -> None:
    decision = fail(RetryState(), Failed(failure=FAILURE, retry_after_ms=2**64 - 1))
    assert isinstance(decision, Retry)
    assert decision.delay_ms == RETRY_DELAY_MS_MAX
    endless = replace(POLICY, exponentiation_factor=10, interval_ms_max=None, attempts_max=None)
    state = RetryState()
    for _ in range(1000):
        fail(state, policy=endless)
    decision = fail(state, policy=endless)
    assert isinstance(decision, Retry)
    assert decision.delay_ms <= RETRY_DELAY_MS_MAX * 1.3


def test_failure_count_for_sdks_is_reset_by_commands_only() -> None:
    state = RetryState()
    for expected in (1, 2, 3):
        fail(state)
        assert state.failures_since_command == expected
    state.on_progress(False)  # the result of a run
    assert state.failures_since_command == 3
    state.on_progress(True)
    assert state.failures_since_command == 0


def test_failures_that_never_reached_the_sdk_are_not_in_its_count() -> None:
    state = RetryState()
    fail(state, Failed(failure=FAILURE, is_reached=False))
    assert (state.failures_since_command, state.retries) == (0, 1)


def test_lost_connections_are_retried_at_once_three_times() -> None:
    state = RetryState()
    lost = Failed(failure=FAILURE, is_connection_loss=True)
    assert [fail(state, lost) for _ in range(3)] == [Retry(0.0, [])] * 3
    decision = fail(state, lost)
    assert isinstance(decision, Retry)
    assert decision.delay_ms == 130
    state.on_progress(False)
    assert fail(state, lost) == Retry(0.0, [])


@pytest.mark.parametrize(
    ("behavior", "effect"),
    [
        (Behavior.PAUSE, PauseAttempt(FAILURE)),
        (Behavior.FAIL, Fail(Failure(500, "no", (), "stack"), FAILURE)),
    ],
)
def test_service_asks_for_pause_or_failure(behavior: Behavior, effect: Fail | PauseAttempt) -> None:
    assert fail(RetryState(), Failed(failure=FAILURE, behavior=behavior)) == GiveUp(effect)


def test_same_failure_is_recorded_once_until_a_command() -> None:
    state = RetryState()

    def recorded(event: AttemptFailure) -> list[object]:
        decision = fail(state, Failed(failure=event, retry_after_ms=1))
        assert isinstance(decision, Retry)
        return list(decision.effects)

    other = AttemptFailure(500, "other")
    assert recorded(FAILURE) == [AttemptFailed(FAILURE)]
    assert recorded(FAILURE) == []
    assert recorded(other) == [AttemptFailed(other)]
    assert recorded(FAILURE) == [AttemptFailed(FAILURE)]
    state.on_progress(True)
    assert recorded(FAILURE) == [AttemptFailed(FAILURE)]


@pytest.mark.parametrize("date", [b"Thu, 01 Jan 1970 00:01:00 GMT", b"Thu Jan  1 00:01:00 1970"])
def test_retry_after_date_is_in_utc(date):
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", "EST5")
            time.tzset()
            assert retry_after_ms(date, 0) == 60_000
    finally:
        time.tzset()
