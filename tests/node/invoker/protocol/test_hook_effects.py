"""How many attempts an invocation has had, as hooks are told."""

import pytest
from tests.engine.engine_harness import EngineHarness

from perdure.core.entropy import SystemEntropy
from perdure.engine.commands.apply_version import APPLY_VERSION, VERSIONS
from perdure.engine.commands.commands import AdoptRules, RaiseApplyVersion
from perdure.engine.commands.effects import Attempted
from perdure.engine.tables.invocations import HandlerKind, Target
from perdure.engine.tables.journal import AttemptFailure
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.ruleset import Hook, hook_key
from perdure.node.invoker.protocol.attempt_protocol import Failed
from perdure.node.invoker.retries import RetryState, hook_effects_at_end, hook_effects_at_retry
from perdure.node.registry.model import InvocationRetryPolicy

FAILURE = AttemptFailure(500, "try again")
POLICY = InvocationRetryPolicy(
    initial_interval_ms=100, exponentiation_factor=2, interval_ms_max=300, attempts_max=10
)
HANDLER = Failed(failure=FAILURE)
STEP = Failed(failure=FAILURE, retry_after_ms=100)  # the SDK sets the delay
LOST = Failed(failure=FAILURE, is_connection_loss=True)


def store_with_hook() -> PartitionStore:
    harness = EngineHarness(1)
    hook = Hook(
        events=("retrying",),
        to="service://Ops/take",
        target=Target("Ops", "take", None, HandlerKind.SERVICE),
        retention=(0, 0),
        source="/test",
    )
    for partition in harness.partitions:
        harness.propose(RaiseApplyVersion(APPLY_VERSION, VERSIONS[APPLY_VERSION]), partition)
        harness.propose(AdoptRules(1, ((hook_key("ops"), hook),), ()), partition)
    return harness.partitions[0].store


def test_sessions_before_long_delays_count() -> None:
    store = store_with_hook()
    assert hook_effects_at_end(store.ruleset.hooks, 5, RetryState(1)) == [Attempted(5)]
    assert hook_effects_at_end(store.ruleset.hooks, 1, RetryState(4)) == [Attempted(5)]
    state = RetryState(2)
    state.on_failed(HANDLER, POLICY, SystemEntropy())
    assert hook_effects_at_retry(store.ruleset.hooks, 1, state, FAILURE) == [Attempted(3, FAILURE)]


def fired_at(store: PartitionStore, state: RetryState, failures: list[Failed]) -> list[int]:
    """Returns the attempts whose failure fires the ``retrying`` hook."""
    fired = []
    for attempt, failed in enumerate(failures, 1):
        state.on_failed(failed, POLICY, SystemEntropy())
        if hook_effects_at_retry(store.ruleset.hooks, attempt, state, FAILURE):
            fired.append(attempt)
    return fired


@pytest.mark.parametrize(
    ("failures", "expected"),
    [
        ([HANDLER] * 5, [3]),
        ([STEP] * 5, [3]),
        ([STEP, STEP, HANDLER, STEP, HANDLER, HANDLER], [3]),
        ([HANDLER, HANDLER, LOST, HANDLER, LOST], [4]),
    ],
)
def test_third_failure_is_reported_once(failures: list[Failed], expected: list[int]) -> None:
    assert fired_at(store_with_hook(), RetryState(), failures) == expected


def test_step_failures_carry_over_a_long_delay() -> None:
    store = store_with_hook()
    assert fired_at(store, RetryState(0, 2), [STEP, STEP]) == [1]
    assert fired_at(store, RetryState(0, 3), [STEP, STEP]) == []


def test_steps_that_recover_are_not_reported() -> None:
    store, state = store_with_hook(), RetryState()
    for _ in range(3):
        assert fired_at(store, state, [STEP, STEP]) == []
        state.on_progress(has_commands=True)


def test_nothing_is_recorded_without_a_hook() -> None:
    assert fired_at(EngineHarness(1).partitions[0].store, RetryState(), [STEP] * 3) == []
