"""Further runs of an invocation: continuations, reruns and retries."""

import pytest
from tests.engine import entries as e
from tests.engine.engine_harness import upgraded
from tests.engine.lifecycle_steps import continuation, rerun

from perdure.engine.commands.actions import Accepted, OperatorResult
from perdure.engine.commands.apply_version import RUNS
from perdure.engine.commands.commands import Cancel, Kill, Pause, Rerun
from perdure.engine.commands.effects import Append
from perdure.engine.objects import state_entries
from perdure.engine.outcomes import CANCELED
from perdure.engine.tables.invocations import FlowControl, Success, object_of
from perdure.sdk.protocol import commands


def test_late_results_and_timers_of_an_earlier_run_are_ignored() -> None:
    harness = upgraded(2)
    id, child = harness.invoke(), harness.new_id(1)
    harness.effects(id, e.call(2, child, e.OTHER), e.sleep(3, harness.now_ms + 10))
    before = harness.started(id)
    harness.end(id, continuation())
    harness.end(child, e.output())
    harness.advance(10)
    after = harness.started(id)
    assert harness.journal(id) == ["Input"]
    assert after.progress.pin is None
    assert after.spec.random_seed != before.spec.random_seed
    assert after.session != before.session
    harness.check()


def test_only_signals_that_were_not_received_carry_over() -> None:
    harness = upgraded()
    id = harness.invoke()
    for name, value in [("a", b"1"), ("b", b"2"), ("a", b"3")]:
        harness.signal_by_name(id, name, value)
    harness.signal(id, 17, b"awakeable")
    harness.end(id, continuation(signals={"a": 1}))
    carried = range(1, len(harness.journal(id)))
    assert [harness.notification(id, index).value.content for index in carried] == [b"2", b"3"]


@pytest.mark.parametrize("is_caught", [False, True])
def test_loop_that_never_waits_can_be_cancelled(is_caught: bool) -> None:
    harness = upgraded()
    id = harness.invoke()
    harness.operate(Cancel, id)
    harness.end(id, continuation())
    assert len(harness.journal(id)) == 2
    harness.end(id, continuation(cancels=int(is_caught)))
    assert harness.result(id) == (None if is_caught else CANCELED)
    harness.check()


def test_continuation_keeps_the_lock_and_a_requested_pause() -> None:
    harness = upgraded()
    id, waiting = harness.invoke(e.exclusive("a")), harness.invoke(e.exclusive("a"))
    harness.operate(Pause, id)
    harness.end(id, continuation())
    assert (harness.started(id).is_pausing, harness.status(waiting)) == (True, "inboxed")
    harness.check()


@pytest.mark.parametrize(
    ("version", "output"),
    [
        (RUNS - 1, continuation()),
        (RUNS, Append(*commands.with_ending(commands.output(b"next"), b"\x91\x05"))),
    ],
    ids=["older version", "malformed"],
)
def test_ending_without_effect(version: int, output: Append) -> None:
    harness = upgraded(version=version)
    id = harness.invoke()
    harness.end(id, output)
    assert harness.result(id) == Success(b"next")


def test_retained_commands_without_a_result_wait_again() -> None:
    harness = upgraded(2)
    id, child = harness.invoke(e.workflow("w")), harness.new_id(1)
    sleep = e.sleep(3, harness.now_ms + 100)
    harness.effects(id, e.call(2, child, e.OTHER), sleep, e.get_promise(4, "p"))
    harness.advance(30)
    harness.effects(id, e.run(5))
    harness.end(id, e.output_failure(500, "no"))
    harness.advance(50)
    assert rerun(harness, id, 5) == (id, Accepted(0))
    assert harness.result(id) is None
    harness.advance(69)  # the old timer fires, and is ignored
    assert len(harness.journal(id)) == 5
    harness.advance(1)
    harness.end(child, e.output())
    harness.effects(harness.invoke(e.workflow_shared("w")), e.resolve_promise(1, "p", b"x"))
    assert harness.journal(id)[5:] == [
        "SleepCompletion(3)",
        "CallCompletion(2)",
        "GetPromiseCompletion(4)",
    ]
    harness.check()


def test_rollback_restores_state_that_an_earlier_run_wrote() -> None:
    harness = upgraded()
    id = harness.invoke(e.workflow("w"))
    harness.end(id, e.set_state(b"a", b"1"), e.set_state(b"b", b"2"), continuation())
    harness.effects(id, e.run(1), e.get_state(2, b"a"), e.clear_state(b"a"), e.set_state(b"c", b""))
    harness.operate(Kill, id)
    rerun(harness, id, 1)
    found = state_entries(harness.partitions[0].store, object_of(harness.row(id).spec))
    assert [(each.key, each.value) for each in found] == [(b"a", b"1"), (b"b", b"2")]


def test_rerun_of_a_rerun_lists_the_run_of_each_retained_part() -> None:
    harness = upgraded()
    id = harness.invoke(e.workflow("w"))
    seeds = [harness.row(id).spec.random_seed]
    for cut, parts in [(2, [(1, 0)]), (4, [(1, 0), (3, 1)]), (3, [(1, 0), (2, 1)]), (1, [])]:
        harness.end(id, e.run(1), e.run(2), e.run(3), e.output())
        rerun(harness, id, cut)
        run = harness.row(id).spec.run
        assert [(each.last_command, seeds.index(each.seed)) for each in run.retained] == parts
        assert run.seed not in seeds
        seeds.append(run.seed)


def test_invocation_is_retried_once_but_may_be_rerun_again() -> None:
    harness = upgraded()
    id = harness.invoke()
    harness.fail(id, 500, "no")
    assert rerun(harness, id, 1, is_retry=True)[1] == Accepted(0)
    assert rerun(harness, id, 1, is_retry=True)[1] is OperatorResult.COMPLETED
    assert rerun(harness, id, 1)[1] == Accepted(0)
    assert rerun(harness, id, 2)[1] is OperatorResult.JOURNAL_TOO_SHORT
    harness.check()


def test_repeated_command_does_not_replace_the_next_run_of_a_workflow() -> None:
    harness = upgraded()
    id = harness.invoke(e.workflow("w"))
    harness.fail(id, 500, "no")
    command = Rerun(id, harness.row(id).spec.accepted_lsn, id, 1, None, e.DAY_MS, e.DAY_MS)
    harness.propose(command, harness.partitions[0])
    harness.end(id, e.output(b"fixed"))
    assert harness.propose(command, harness.partitions[0]) is OperatorResult.NOT_COMPLETED
    assert harness.result(id) == Success(b"fixed")


def test_workflow_whose_rerun_is_killed_in_a_queue_leaves_no_state() -> None:
    harness = upgraded(version=RUNS)  # later versions keep its record, and with it the state
    harness.set_rules(s=1)
    id = harness.invoke(e.workflow("w"), flow=FlowControl("s"))
    group = object_of(harness.row(id).spec)
    harness.end(id, e.set_state(b"a", b"1"), e.output())
    harness.invoke(flow=FlowControl("s"))
    rerun(harness, id, 2)
    assert harness.status(id) == "inboxed"
    harness.operate(Kill, id)
    assert not state_entries(harness.partitions[0].store, group)
