"""Records the logs of the engine's tests and of random histories, with the resulting tables.

``python -m tests.engine.log_recorder tests/engine/data/VERSION.msgpack.xz``
"""

import random
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.engine.engine_harness import EngineHarness, Partition
from tests.engine.random_histories import Attempt, Choice, Operate, Step, Submit, Wait, play
from tests.engine.recorded_logs import RecordedLog, apply_again, write

from perdure.engine.commands.apply_version import APPLY_VERSION, VERSIONS
from perdure.engine.commands.commands import RaiseApplyVersion

_HISTORIES = 10
_STEPS = 120
_SEEDS_PER_TEST = 3
# The partitions of these tests are raised to the latest apply version before their first record.
_AT_LATEST_VERSION = (
    "test_attempt_history.py",
    "test_cancellation.py",
    "test_chunked_state.py",
    "test_coalescing.py",
    "test_code_moves.py",
    "test_deadlines.py",
    "test_erasure.py",
    "test_hooks.py",
    "test_host_queues.py",
    "test_labels.py",
    "test_objects.py",
    "test_pool_order.py",
    "test_pools.py",
    "test_pools_random.py",
    "test_schedules.py",
    "test_shared_calls.py",
    "test_shared_pools.py",
    "test_sources.py",
    "test_streams.py",
    "test_unique.py",
)
# These tests choose their own apply versions.
_AS_WRITTEN = (
    "test_accepted_arguments.py",
    "test_archive.py",
    "test_attach.py",
    "test_changed_arguments.py",
    "test_child_blocks.py",
    "test_commands.py::test_state_keys_are_listed_by_prefix",
    "test_continued_failures.py",
    "test_debounce_order.py",
    "test_derived_seeds.py",
    "test_early_signals.py",
    "test_failed_callers.py",
    "test_filed_runs.py::test_erasure_leaves_nothing_in_either_layout",
    "test_filed_runs.py::test_next_run_of_an_older_invocation_is_filed",
    "test_host_waits.py",
    "test_idempotent_signals.py",
    "test_incomplete_sagas.py",
    "test_kept_identity.py",
    "test_late_results.py",
    "test_late_starts.py",
    "test_lifecycle.py",
    "test_ownership.py",
    "test_pool_changes.py",
    "test_pool_fairness.py",
    "test_purged_promises.py",
    "test_rate_limited_retries.py",
    "test_rebuilt_calls.py",
    "test_rerun_streams.py",
    "test_reruns.py",
    "test_restart.py",
    "test_retry_permits.py",
    "test_reusable_workflows.py",
    "test_running_steps.py",
    "test_runs.py",
    "test_runs_with_other_features.py",
    "test_schedule_versions.py",
    "test_signals.py",
    "test_statistics.py",
    "test_step_marks.py",
    "test_sticky_hosts.py",
    "test_tenant_keys.py",
    "test_timer_table.py",
    "test_transitions.py",
    "test_unique_versions.py",
    "test_mixed_histories.py::test_mixed_histories_leave_nothing_behind[play_and_replay]",
    "test_mixed_histories.py::test_mixed_histories_leave_nothing_behind[play_with_upgrade]",
)


class LogRecorder:
    """A pytest plugin that collects the log of every partition that a test creates."""

    def __init__(self) -> None:
        self.logs: list[RecordedLog] = []

    @pytest.hookimpl(trylast=True)  # after Hypothesis has marked its tests
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items[:] = filter(_is_recorded, items)

    @pytest.fixture(autouse=True)
    def record_partitions(self, request: pytest.FixtureRequest) -> Iterator[None]:
        partitions: list[Partition] = []
        initialize = EngineHarness.__post_init__

        def initialize_and_track(harness: EngineHarness) -> None:
            initialize(harness)
            if request.path.name in _AT_LATEST_VERSION:
                _raise_version(harness)
            partitions.extend(harness.partitions)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(EngineHarness, "__post_init__", initialize_and_track)
            # The check applies every log again, which the normal test run already does.
            patch.setattr(EngineHarness, "check", lambda *_, **__: None)
            yield
        self.logs += map(_recorded, partitions)


def main() -> None:
    path, recorder = Path(sys.argv[1]), LogRecorder()
    tests = [f"{Path(__file__).parent}/{name}" for name in (*_AT_LATEST_VERSION, *_AS_WRITTEN)]
    if status := pytest.main(["-q", "--assert=plain", *tests], plugins=[recorder]):
        sys.exit(status)
    logs = [log for seed in range(_HISTORIES) for log in _record_history(seed)] + recorder.logs
    write(path, logs)
    print(f"{path}: {len(logs)} logs")


def _is_recorded(item: pytest.Item) -> bool:
    """Leaves out property tests, which differ from run to run, and slow tests that aren't named."""
    if f"{item.path.name}::{item.name}" in _AS_WRITTEN:
        return True
    if any(mark.name in ("hypothesis", "slow", "long") for mark in item.iter_markers()):
        return False
    if "small_allowance" in item.fixturenames:  # The log wouldn't replay with the real limit.
        return False
    return not hasattr(item, "callspec") or item.callspec.params.get("seed", 0) < _SEEDS_PER_TEST


def _record_history(seed: int) -> list[RecordedLog]:
    """Plays a random history, and returns the log of each partition."""
    dice = random.Random(seed)
    harness = EngineHarness(dice.randint(1, 3))
    _raise_version(harness)
    play(harness, [_draw_step(dice) for _ in range(_STEPS)])
    return [_recorded(partition) for partition in harness.partitions]


def _raise_version(harness: EngineHarness) -> None:
    for partition in harness.partitions:
        harness.propose(RaiseApplyVersion(APPLY_VERSION, VERSIONS[APPLY_VERSION]), partition)


def _recorded(partition: Partition) -> RecordedLog:
    rows, deleted = apply_again(partition.number, partition.count, partition.log)
    return RecordedLog(
        partition.number,
        partition.count,
        [
            (
                item.now_ms,
                item.payload,
                (item.origin.partition, item.origin.sequence) if item.origin else None,
            )
            for item in partition.log
        ],
        sorted(rows.items()),
        sorted(deleted.items()),
    )


def _draw_step(dice: random.Random) -> Step:
    def choice() -> Choice:
        return dice.randint(0, 20), dice.randint(0, 9), dice.randint(1, 9)

    match dice.randrange(4):
        case 0:
            return Submit(choice())
        case 1:
            return Attempt(tuple(choice() for _ in range(dice.randint(1, 4))))
        case 2:
            return Operate(choice())
        case _:
            return Wait(dice.randint(0, 2000))


if __name__ == "__main__":
    main()
