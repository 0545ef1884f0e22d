"""The result of a call that succeeds after its caller has failed is saved for a rerun."""

import pytest
from tests.engine import entries as e
from tests.engine.engine_harness import PIN, EngineHarness, upgraded
from tests.engine.entries import DAY_MS
from tests.engine.lifecycle_steps import rerun, restart

from perdure.core.ids import InvocationId
from perdure.core.limits import ARCHIVE_BYTES_PER_DAY_MAX
from perdure.engine.commands.actions import Accepted
from perdure.engine.commands.apply_version import LATE_RESULTS
from perdure.engine.commands.commands import Cancel, Invoke, Purge, PurgeJournal, Rerun
from perdure.engine.commands.effects import SetLabels
from perdure.engine.commands.erasure_commands import Erase
from perdure.engine.invocations import late_results
from perdure.engine.invocations.callers import encode_completion
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.tables.invocations import Source, SourceKind, Success
from perdure.engine.tables.labels import label_prefix

# The input, the call and the callee's ID.
CUT = 3


def start_call(harness: EngineHarness, caller: InvocationId) -> InvocationId:
    harness.effects(caller, e.call(2, callee := harness.new_id(), e.OTHER))
    harness.deliver_messages()
    return callee


def finish(harness: EngineHarness, id: InvocationId, value: bytes | None = None) -> None:
    """Ends an invocation with a value, or else with a failure."""
    harness.end(id, e.output_failure(500, "no") if value is None else e.output(value))
    harness.deliver_messages()


def succeed_late(harness: EngineHarness, caller: InvocationId) -> None:
    callee = start_call(harness, caller)
    finish(harness, caller)
    finish(harness, callee, b"late")
    harness.operate(Purge, callee)


def resume(harness: EngineHarness, id: InvocationId, cut: int = CUT) -> None:
    lsn = harness.row(id).spec.accepted_lsn
    command = Rerun(id, lsn, id, cut, PIN, DAY_MS, DAY_MS, is_retry=True, continues=True)
    assert harness.propose(command, harness.partition_for(id)) == Accepted(0)
    harness.deliver_messages()


def has_saved(harness: EngineHarness, id: InvocationId) -> bool:
    return not harness.partition_for(id).store.late_awakeables.is_empty(id)


@pytest.mark.parametrize("version", [LATE_RESULTS - 1, LATE_RESULTS])
def test_continued_run_receives_the_result_of_an_expired_call(version) -> None:
    harness = upgraded(version=version)
    succeed_late(harness, caller := harness.invoke())
    assert has_saved(harness, caller) == (version >= LATE_RESULTS)
    resume(harness, caller)
    assert (harness.last(caller) == "value late") == (version >= LATE_RESULTS)
    assert len(harness.journal(caller)) == CUT + 1
    assert not has_saved(harness, caller)
    harness.check()


@pytest.mark.parametrize("target", [e.SERVICE, e.workflow("k")])
@pytest.mark.parametrize("cut", [1, CUT])
def test_rerun_receives_the_result_only_if_it_retains_the_call(target, cut) -> None:
    harness = upgraded()
    succeed_late(harness, caller := harness.invoke(target))
    fresh, _ = rerun(harness, caller, cut)
    assert harness.journal(fresh)[cut:] == ([] if cut == 1 else ["CallCompletion(2)"])
    assert cut == 1 or harness.last(fresh) == "value late"
    assert has_saved(harness, caller) == (fresh != caller)
    harness.check()


def test_restart_can_retain_the_call() -> None:
    harness = upgraded()
    succeed_late(harness, caller := harness.invoke())
    fresh, _ = restart(harness, caller, 1)
    assert harness.last(fresh) == "value late"


def test_cancelled_caller_saves_the_result_of_a_send() -> None:
    harness = upgraded()
    caller, callee = harness.invoke(), harness.invoke()
    harness.effects(caller, e.attach(1, callee))
    harness.deliver_messages()
    harness.operate(Cancel, caller)
    harness.end(caller, e.output_failure(409, "cancelled"))
    finish(harness, callee, b"late")
    harness.operate(Purge, callee)
    resume(harness, caller, 2)
    assert harness.last(caller) == "value late"


@pytest.mark.parametrize("result", [None, b"done"])
def test_nothing_is_saved_if_both_fail_or_both_succeed(result) -> None:
    harness = upgraded()
    callee = start_call(harness, caller := harness.invoke())
    for id in (caller, callee):
        finish(harness, id, result)
    assert not has_saved(harness, caller)


def test_result_is_saved_after_a_second_failure() -> None:
    harness = upgraded()
    callee = start_call(harness, caller := harness.invoke())
    finish(harness, caller)
    resume(harness, caller)
    finish(harness, caller)
    finish(harness, callee, b"late")
    harness.operate(Purge, callee)
    resume(harness, caller)
    assert (harness.last(caller), len(harness.journal(caller))) == ("value late", CUT + 1)


def test_result_for_a_discarded_call_is_dropped() -> None:
    harness = upgraded()
    discarded = start_call(harness, caller := harness.invoke(e.workflow("k")))
    finish(harness, caller)
    rerun(harness, caller, 1)
    finish(harness, caller)
    finish(harness, discarded, b"late")
    assert not has_saved(harness, caller)


@pytest.mark.parametrize("is_first_late", [False, True])
def test_only_the_first_result_counts(is_first_late) -> None:
    harness = upgraded()
    callee = start_call(harness, caller := harness.invoke())
    duplicate = encode_completion(harness.row(callee).spec.sink, Success(b"second"))
    if is_first_late:
        finish(harness, caller)
    finish(harness, callee, b"first")
    if not is_first_late:
        finish(harness, caller)
    partition = harness.partition_for(caller)
    harness.propose(duplicate, partition)
    journal = [entry for _, entry in partition.store.journal.scan(caller)]
    assert len(late_results.read(partition.store, caller, journal)) == is_first_late
    resume(harness, caller)
    assert harness.last(caller) == "value first"


@pytest.mark.parametrize("command", [Purge, PurgeJournal, Erase, None])
def test_results_last_as_long_as_the_journal(command) -> None:
    harness = upgraded()
    caller, running = harness.invoke(), harness.new_id()
    harness.effects(caller, SetLabels((("user", "a"),)), e.call(4, running, e.OTHER))
    succeed_late(harness, caller)
    if command is None:
        harness.advance(DAY_MS)
    elif command is Erase:
        harness.propose(Erase(caller, label_prefix("user", "a"), "user"), harness.partitions[0])
    else:
        harness.operate(command, caller)
    assert not has_saved(harness, caller)
    if command is not Erase:
        finish(harness, running, b"later")
        assert not has_saved(harness, caller)


@pytest.mark.slow
@pytest.mark.parametrize("is_archived_first", [False, True])
def test_results_count_towards_the_allowance(is_archived_first) -> None:
    harness, callers = upgraded(), []
    for _ in range(2):
        callers.append(caller := harness.new_id())
        source, entry = Source(SourceKind.INGRESS), input_entry([], b"")
        fields = (caller, e.SERVICE, source, None, 0, None, 1000, 1000, entry)
        harness.propose(Invoke(*fields, failure_retention_ms=-DAY_MS), harness.partitions[0])
        callee = start_call(harness, caller)
        finish(harness, caller)
        harness.advance(1000 * is_archived_first)
        finish(harness, callee, bytes(ARCHIVE_BYTES_PER_DAY_MAX * 3 // 5))
        harness.advance(1000)
    assert [has_saved(harness, id) for id in callers] == [True, False]
    assert [*map(harness.status, callers)] == ["completed", "completed"]
