"""Reruns and continuations together with locks, pools, gathered calls and lost records."""

import pytest
from msgspec.structs import replace
from tests.engine import entries as e
from tests.engine.coalesced_calls import (
    BATCH,
    JOIN,
    LAST,
    cancel_call,
    input_of,
    joining,
    make,
    submit,
)
from tests.engine.engine_harness import upgraded
from tests.engine.lifecycle_steps import continuation, rerun
from tests.engine.lossy_partitions import LossyWorld

from perdure.engine.commands.apply_version import RUNS, VERSIONS
from perdure.engine.commands.commands import RaiseApplyVersion
from perdure.engine.tables.coalescing import CoalescingOptions
from perdure.engine.tables.invocations import FlowControl


def test_rerun_gets_results_while_it_waits_for_its_lock() -> None:
    harness = upgraded()
    old, child = harness.invoke(e.exclusive("a")), harness.new_id()
    harness.effects(old, e.call(2, child, e.OTHER), e.sleep(3, harness.now_ms + 10), e.run(4))
    harness.fail(old, 500, "broken")
    holder = harness.invoke(e.exclusive("a"))
    fresh, _ = rerun(harness, old, 4)
    harness.end(child, e.output())
    harness.advance(10)
    harness.end(holder, e.output())
    assert harness.journal(fresh)[4:] == ["CallCompletion(2)", "SleepCompletion(3)"]
    assert harness.started(fresh).progress.journal_length == 6
    harness.check()


def test_rerun_in_a_shared_pool_gets_the_result_of_a_completed_callee() -> None:
    harness = upgraded()
    old, child = harness.invoke(flow=FlowControl("", pools=("@pool",))), harness.new_id()
    harness.effects(old, e.call(2, child, e.OTHER), e.run(3))
    harness.fail(old, 500, "broken")
    harness.end(child, e.output(b"late"))
    fresh, _ = rerun(harness, old, 3)
    assert (harness.status(fresh), harness.last(fresh)) == ("invoked", "value late")
    harness.check()


def test_rerun_attaches_to_its_callee_again_after_a_loss() -> None:
    harness = LossyWorld()
    for partition in harness.partitions:
        harness.propose(RaiseApplyVersion(RUNS, VERSIONS[RUNS]), partition)
    old, child = harness.invoke(), harness.new_id(1)
    harness.effects(old, e.call(2, child, e.OTHER), e.run(3))
    harness.fail(old, 500, "broken")
    length = len(harness.partitions[1].log)
    fresh, _ = rerun(harness, old, 3)
    harness.lose(1, length)
    harness.ask()
    harness.end(child, e.output(b"late"))
    assert harness.last(fresh) == "value late"


@pytest.mark.parametrize("gather", [JOIN, LAST, BATCH])
def test_next_run_gets_the_result_when_it_repeats_a_gathered_call(
    gather: CoalescingOptions,
) -> None:
    harness = upgraded()
    caller, run = harness.invoke(), harness.new_id()
    harness.end(caller, joining(e.call(2, run, e.OTHER), gather), continuation())
    harness.effects(caller, joining(e.call(2, harness.new_id(), e.OTHER), gather))
    harness.advance(60_000)
    harness.end(run, e.output(b"done"))
    assert harness.last(caller) == "value done"
    harness.check()


def test_call_of_an_earlier_run_does_not_block_a_cancellation() -> None:
    harness = upgraded()
    caller, run = harness.invoke(), harness.new_id()
    harness.end(caller, joining(e.call(2, run, e.OTHER), JOIN), continuation())
    harness.effects(caller, joining(e.call(4, harness.new_id(), e.OTHER), JOIN))
    cancel_call(harness, caller, run)
    assert harness.last(caller) == "failure 409 canceled"
    assert harness.journal(run) == ["Input"]
    harness.check()


def test_retry_of_an_expired_batch_has_all_inputs() -> None:
    harness = upgraded()
    calls = [make(harness, body, BATCH) for body in (b"1", b"2")]
    for call in calls:
        submit(harness, replace(call, deadline_ms=harness.now_ms + 10))
    harness.advance(10)
    fresh, _ = rerun(harness, calls[0].id, 1, is_retry=True)
    assert input_of(harness, fresh) == b"[1,2]"
    harness.check()
