"""An invocation that continues from its failure keeps its ID, and everything that refers to it."""

import pytest
from tests.engine import entries as e
from tests.engine.engine_harness import PIN, EngineHarness, upgraded
from tests.engine.lifecycle_steps import continuation, rerun

from perdure.core.ids import InvocationId
from perdure.engine.commands.actions import Accepted, Existing, OperatorResult, Outcome
from perdure.engine.commands.apply_version import KEPT_IDENTITY
from perdure.engine.commands.commands import (
    Cancel,
    Kill,
    Purge,
    PurgeJournal,
    RequestResult,
    Rerun,
    SignalOnce,
)
from perdure.engine.tables.calls import FIRST_FAILURE, FirstFailure
from perdure.engine.tables.invocations import FlowControl, due_at_ms
from perdure.engine.tables.ruleset import Rule
from perdure.node.ingress.awakeables import make_signal


def fail_in_step(harness: EngineHarness, id: InvocationId, message: str = "no") -> None:
    """Fails the step that is the first command of the invocation's journal."""
    if len(harness.journal(id)) == 1:
        harness.effects(id, e.run(1))
    harness.end(id, e.run_failure(1, 500, message), e.output_failure(500, message))


def make_continuation(harness: EngineHarness, id: InvocationId, cut: int, **options) -> Rerun:
    lsn = harness.row(id).spec.accepted_lsn
    return Rerun(
        id, lsn, id, cut, PIN, e.DAY_MS, e.DAY_MS, is_retry=True, continues=True, **options
    )


def resume(harness: EngineHarness, id: InvocationId, cut: int = 2, **options) -> Outcome:
    command = make_continuation(harness, id, cut, **options)
    outcome = harness.propose(command, harness.partition_for(id))
    harness.deliver_messages()
    return outcome


def signals(harness: EngineHarness, id: InvocationId) -> list[bytes]:
    indexes = (at for at, name in enumerate(harness.journal(id)) if name.startswith("Signal"))
    return [harness.notification(id, at).value.content for at in indexes]


def start_call(harness: EngineHarness, target=e.OTHER) -> tuple[InvocationId, InvocationId]:
    """Returns a caller that has received the failure of its call, and that call."""
    caller, callee = harness.invoke(), harness.new_id(harness.partition_count - 1)
    harness.effects(caller, e.call(2, callee, target))
    fail_in_step(harness, callee)
    return caller, callee


def test_earlier_apply_version_refuses_the_same_id() -> None:
    harness = upgraded(version=KEPT_IDENTITY - 1)
    fail_in_step(harness, id := harness.invoke())
    harness.signal_by_name(id, "paid")
    assert resume(harness, id) is OperatorResult.NOT_RESTARTABLE
    assert harness.partitions[0].store.late_awakeables.is_empty(id)


@pytest.mark.parametrize("target", [e.SERVICE, e.exclusive("k"), e.workflow("k")])
def test_source_key_and_creation_time_stay(target) -> None:
    harness = upgraded()
    key = None if target == e.workflow("k") else "order"
    id = harness.invoke(target, idempotency_key=key)
    before = harness.row(id).spec
    fail_in_step(harness, id)
    harness.advance(5000)
    assert resume(harness, id) == Accepted(0)
    spec = harness.row(id).spec
    assert (spec.source, spec.idempotency_key) == (before.source, key)
    assert (spec.created_at_ms, due_at_ms(spec)) == (before.created_at_ms, harness.now_ms)
    harness.end(id, e.run_result(1, b""), e.output(b"fixed"))
    repeated = harness.submit(target, id, idempotency_key=key)
    assert isinstance(repeated, Existing)
    assert (repeated.result.value, harness.row(id).rerun_as) == (b"fixed", None)
    harness.check()


def test_request_for_an_earlier_run_is_refused() -> None:
    harness = upgraded()
    fail_in_step(harness, id := harness.invoke())
    command = make_continuation(harness, id, 2)
    harness.propose(command, harness.partitions[0])
    fail_in_step(harness, id)
    assert harness.propose(command, harness.partitions[0]) is OperatorResult.NOT_COMPLETED


def test_first_failure_is_kept_until_a_rerun_or_the_purge() -> None:
    harness = upgraded()
    calls, ids = harness.partitions[0].store.calls, []
    for target in (e.SERVICE, e.workflow("k")):
        ids.append(id := harness.invoke(target))
        for message in ("first", "second"):
            fail_in_step(harness, id, message)
            resume(harness, id)
        assert calls.get(id, FIRST_FAILURE) == FirstFailure(harness.now_ms, 500, "first")
        harness.end(id, e.run_result(1, b""), e.output())
    harness.operate(Purge, ids[0])
    rerun(harness, ids[1], 1)
    assert [calls.get(id, FIRST_FAILURE) for id in ids] == [None, None]


@pytest.mark.parametrize("keeps_awakeables", [False, True])
def test_signals_and_answers_from_before_and_after_the_end_arrive_in_order(keeps_awakeables):
    harness = upgraded()
    id, sender = harness.invoke(), harness.invoke()
    harness.effects(id, e.run(1), e.run_failure(1, 500, "no"))
    harness.signal_by_name(id, "paid", b"1")
    harness.operate(Cancel, id)
    harness.signal(id, 17, b"2")
    harness.end(id, e.output_failure(500, "no"))
    harness.effects(sender, e.send_signal(id, "paid", b"3"), e.send_signal(id, "paid", b"4"))
    for index, value in ((19, b"5"), (18, b"6"), (18, b"a second answer")):
        harness.advance(1)
        harness.signal(id, index, value)
    resume(harness, id, keeps_awakeables=keeps_awakeables)
    assert signals(harness, id) == [b"1", b"2", b"3", b"4", b"5", b"6"]
    assert harness.partitions[0].store.late_awakeables.is_empty(id)
    harness.check()


def test_signal_of_a_client_is_refused_while_it_is_failed() -> None:
    harness = upgraded()
    fail_in_step(harness, id := harness.invoke())
    command = SignalOnce(make_signal(id, "paid", True, b""), b"key")
    assert harness.propose(command, harness.partitions[0]) is OperatorResult.COMPLETED
    resume(harness, id)
    assert signals(harness, id) == []


@pytest.mark.parametrize("target", [e.SERVICE, e.workflow("k")])
def test_other_reruns_get_only_the_answers(target) -> None:
    harness = upgraded()
    fail_in_step(harness, id := harness.invoke(target))
    harness.signal_by_name(id, "paid", b"signal")
    harness.signal(id, 17, b"answer")
    assert signals(harness, rerun(harness, id, 2, keeps_awakeables=True)[0]) == [b"answer"]


def test_saved_signals_last_as_long_as_the_journal() -> None:
    harness = upgraded()
    late = harness.partitions[0].store.late_awakeables
    failed, succeeded = harness.invoke(), harness.invoke()
    fail_in_step(harness, failed)
    harness.end(succeeded, e.output())
    for id in (failed, succeeded):
        harness.signal_by_name(id, "paid")
    assert (late.is_empty(failed), late.is_empty(succeeded)) == (False, True)
    harness.operate(PurgeJournal, failed)
    harness.signal_by_name(failed, "paid")
    assert late.is_empty(failed)


def test_kept_signal_can_be_sent_again_once_a_later_rerun_discards_it() -> None:
    harness = upgraded()
    id = harness.invoke(e.workflow("k"))
    harness.effects(id, e.run(1))
    command = SignalOnce(make_signal(id, "paid", True, b"1"), b"key")
    harness.propose(command, harness.partitions[0])
    fail_in_step(harness, id)
    harness.advance(5000)
    resume(harness, id, 3)
    harness.propose(command, harness.partitions[0])
    assert signals(harness, id) == [b"1"]
    fail_in_step(harness, id)
    rerun(harness, id, 1)
    harness.propose(command, harness.partitions[0])
    assert signals(harness, id) == [b"1"]


def test_workflow_keeps_the_promises_of_others_but_not_its_own() -> None:
    harness = upgraded()
    target = e.workflow("k")
    id, clicker = harness.invoke(target), harness.invoke(e.workflow_shared("k"))
    harness.effects(id, e.run(1), e.run_failure(1, 500, "no"), e.get_promise(2, "approved"))
    harness.effects(clicker, e.resolve_promise(1, "approved", b"yes"))
    harness.end(id, e.resolve_promise(3, "status", b"failed"), e.output_failure(500, "no"))
    resume(harness, id)
    harness.effects(id, e.peek_promise(2, "approved"))
    assert harness.last(id) == "value yes"
    harness.effects(id, e.peek_promise(3, "status"))
    assert harness.last(id) == "void"


@pytest.mark.parametrize("continues_as_new", [False, True])
def test_caller_that_has_had_the_failure_gets_no_second_result(continues_as_new: bool) -> None:
    harness = upgraded(2)
    caller, callee = start_call(harness)
    journal = harness.journal(caller)
    resume(harness, callee, serves_caller=True)
    assert harness.row(callee).spec.source.invocation == caller
    if continues_as_new:
        harness.end(callee, continuation())
    harness.end(callee, e.output(b"fixed"))
    assert harness.journal(caller) == journal
    harness.check()


def test_caller_that_continues_gets_the_new_result() -> None:
    harness = upgraded(2)
    caller, callee = start_call(harness)
    harness.end(caller, e.output_failure(500, "no"))
    resume(harness, callee, serves_caller=True)
    resume(harness, caller, 3)
    harness.end(callee, e.output(b"fixed"))
    assert (harness.last(caller), len(harness.journal(caller))) == ("value fixed", 4)
    harness.check()


def test_caller_that_has_lost_the_failure_gets_the_new_result() -> None:
    harness = upgraded(2)
    caller, callee = start_call(harness)
    resume(harness, callee, serves_caller=True)
    request = RequestResult(callee, harness.row(callee).spec.sink, wait=True, call=None)
    harness.propose(request, harness.partition_for(callee))
    harness.end(callee, e.output(b"fixed"))
    assert harness.last(caller) == "value fixed"


@pytest.mark.parametrize("target", [e.OTHER, e.workflow("k")])
@pytest.mark.parametrize("is_killed", [False, True])
def test_stopping_a_continued_caller_stops_its_call(target, is_killed: bool) -> None:
    harness = upgraded(2)
    caller, callee = start_call(harness, target)
    harness.end(caller, e.output_failure(500, "no"))
    resume(harness, callee, serves_caller=True)
    resume(harness, caller, 3)
    harness.advance(2 * e.DAY_MS)  # when the failures would have expired
    if is_killed:
        harness.operate(Kill, caller)
    else:
        harness.effects(caller, e.stop_waiting(callee))
    harness.deliver_messages()
    row = harness.row(callee)
    assert harness.status(callee) == "completed" if is_killed else row.progress.cancellation
    harness.check()


def test_keyed_call_stops_with_the_only_caller_that_has_continued() -> None:
    harness = upgraded()
    starter, joiner, callee = harness.invoke(), harness.invoke(), harness.new_id()
    for caller in (starter, joiner):
        harness.effects(caller, e.call(2, callee, e.OTHER, idempotency_key="k"))
    fail_in_step(harness, callee)
    for caller in (starter, joiner):
        harness.end(caller, e.output_failure(500, "no"))
    resume(harness, callee, serves_caller=True)
    resume(harness, joiner, 3)
    harness.operate(Kill, joiner)
    assert harness.status(callee) == "completed"


def test_full_queue_does_not_reject_a_continued_invocation() -> None:
    harness, flow = upgraded(), FlowControl("", pools=("@mail",))
    harness.set_rules(**{"@mail": Rule(1, queue=1)})
    fail_in_step(harness, id := harness.invoke(flow=flow))
    harness.invoke(flow=flow)
    harness.invoke(flow=flow)
    resume(harness, id)
    assert harness.status(id) == "inboxed"
