"""The decision table for a failed attempt."""

import pytest
from msgspec.structs import replace

from perdure.core.entropy import SystemEntropy
from perdure.core.errors import HandlerFailed, JournalMismatch
from perdure.engine.commands.effects import (
    Append,
    Attempted,
    AttemptFailed,
    BackOff,
    Fail,
    PauseAttempt,
    ReportSteps,
    Yield,
)
from perdure.engine.hook_events import RETRYING
from perdure.engine.outcomes import CANCELED
from perdure.engine.tables.invocations import Failure
from perdure.engine.tables.journal import AttemptFailure
from perdure.node.invoker.attempt_stats import AttemptEnd
from perdure.node.invoker.protocol.attempt_protocol import Behavior, Failed
from perdure.node.invoker.protocol.wakeups import with_wake_index
from perdure.node.invoker.retries import FailureFacts, PoolFacts, RetryState, decide
from perdure.node.registry.model import InvocationRetryPolicy
from perdure.proto.frames import MessageType

POLICY = InvocationRetryPolicy(
    initial_interval_ms=100,
    exponentiation_factor=1,
    interval_ms_max=None,
    attempts_max=4,
    jitter=0,
    total_ms=1_000,
)
ERROR = AttemptFailure(500, "no", "", HandlerFailed.code)
MISMATCH = AttemptFailure(570, "changed", "", JournalMismatch.code)
EVENT, PAUSE, FAIL = AttemptFailed(ERROR), PauseAttempt(ERROR), Fail(Failure(500, "no"), ERROR)
CANCEL, COMMAND = Fail(CANCELED, ERROR, True), Append(MessageType.RUN_COMMAND, b"")
RETRIED, FAILED, SUSPENDED = AttemptEnd.RETRIED, AttemptEnd.FAILED, AttemptEnd.SUSPENDED
PLAIN = Failed(failure=ERROR)
FATAL, LONG = replace(PLAIN, behavior=Behavior.FAIL), replace(PLAIN, retry_after_ms=9_000)
PENDING, WAKEABLE = replace(LONG, is_pending=True), replace(LONG, wake_index=5)
RATED = PoolFacts(is_rate_limited=True)


def facts(failed=PLAIN, retries=0, **others):
    return FailureFacts(failed=failed, policy=POLICY, counters=RetryState(retries), **others)


TABLE = {
    "first failure": (facts(), RETRIED, [EVENT], 100),
    "requested delay": (facts(LONG), RETRIED, [EVENT], 9_000),
    "lost connection": (facts(replace(PLAIN, is_connection_loss=True)), RETRIED, [], 0),
    "out of attempts": (facts(retries=3), FAILED, [PAUSE], None),
    "out of time": (facts(stalled_ms=950), FAILED, [PAUSE], None),
    "late progress": (facts(stalled_ms=950, effects=[COMMAND]), RETRIED, [COMMAND, EVENT], 100),
    "hook": (facts(retries=2, hooks=[RETRYING]), RETRIED, [EVENT, Attempted(3, ERROR)], 100),
    "mismatch": (facts(Failed(failure=MISMATCH)), RETRIED, [AttemptFailed(MISMATCH)], 100),
    "mismatch after a move": (
        facts(Failed(failure=MISMATCH), 3, is_moved=True, effects=[COMMAND]),
        RETRIED,
        [AttemptFailed(MISMATCH)],
        0,
    ),
    "pausing": (facts(is_pausing=True), RETRIED, [Yield(ERROR)], 100),
    "pausing, out of attempts": (facts(retries=3, is_pausing=True), RETRIED, [Yield(ERROR)], 0),
    "pausing, fatal": (facts(FATAL, is_pausing=True), FAILED, [FAIL], None),
    "cancelled": (facts(cancellation=[CANCEL]), FAILED, [CANCEL], None),
    "cancelled, has waited": (facts(cancellation=[CANCEL], has_waited=True), RETRIED, [EVENT], 100),
    "cancelled, fatal": (facts(FATAL, cancellation=[CANCEL]), FAILED, [FAIL], None),
    "cancelled, wakeable": (facts(WAKEABLE, cancellation=[CANCEL]), RETRIED, [EVENT], 9_000),
    "cancelled, pending": (facts(PENDING, cancellation=[CANCEL]), SUSPENDED, [EVENT], 9_000),
    "pending": (facts(PENDING, recorded_message="no"), SUSPENDED, [], 9_000),
    "pending, no delay": (facts(replace(PENDING, retry_after_ms=0)), SUSPENDED, [], 0),
    "pool, short delay": (facts(pool=PoolFacts()), RETRIED, [EVENT], 100),
    "pool, long delay": (
        facts(LONG, pool=PoolFacts()),
        RETRIED,
        [EVENT, BackOff(9_000, 0, 1, True)],
        None,
    ),
    "pool, rate limit": (facts(pool=RATED), RETRIED, [EVENT, BackOff(100, 1, 1, True)], None),
    "pool, wakeable": (
        facts(WAKEABLE, pool=RATED),
        RETRIED,
        [EVENT, ReportSteps(with_wake_index(None, 5)), BackOff(9_000, 0, 1, False)],
        None,
    ),
    "pool, no longer wakeable": (
        facts(LONG, pool=PoolFacts(steps=with_wake_index(None, 5), has_wake_index=True)),
        RETRIED,
        [EVENT, ReportSteps(with_wake_index(None, None)), BackOff(9_000, 0, 1, True)],
        None,
    ),
}


@pytest.mark.parametrize(("given", "end", "effects", "delay_ms"), TABLE.values(), ids=TABLE)
def test_decision(given, end, effects, delay_ms):
    before = dict(vars(given.counters))
    decision = decide(given, SystemEntropy())
    assert (decision.end, decision.effects, decision.delay_ms) == (end, effects, delay_ms)
    assert vars(given.counters) == before


@pytest.mark.parametrize(("failed", "counts"), [(PLAIN, (1, 1)), (LONG, (0, 1)), (PENDING, (0, 0))])
def test_counters(failed, counts):
    counters = decide(facts(failed), SystemEntropy()).counters
    assert (counters.retries, counters.failures_in_a_row) == counts
