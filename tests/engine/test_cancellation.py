"""Cancellation as a stored state, and the outcome with which an invocation ends."""

from itertools import pairwise

import pytest
from msgspec.structs import replace
from tests.engine import entries as e
from tests.engine.coalesced_calls import BATCH, REPLACE, joining, send
from tests.engine.engine_harness import EngineHarness, upgraded
from tests.engine.lifecycle_steps import continuation, rerun

from perdure.core.ids import InvocationId, format_invocation_id
from perdure.engine.commands.apply_version import LIFECYCLE, RUNS, VERSIONS
from perdure.engine.commands.commands import Cancel, Kill, Purge, RaiseApplyVersion
from perdure.engine.commands.effects import Append
from perdure.engine.outcomes import CANCELED, DEADLINE_EXCEEDED, outcome_of
from perdure.engine.tables.invocations import CancelReason, InvocationOutcome
from perdure.sdk.protocol import commands

GIVES_IN = e.output_failure(409, "cancelled")


def cancel(harness: EngineHarness, id: InvocationId, reason: CancelReason) -> None:
    harness.propose(Cancel(id, reason), harness.partition_for(id))
    harness.deliver_messages()


def propagate(child: InvocationId) -> Append:
    return Append(*commands.cancel(format_invocation_id(child), is_propagated=True))


def signals(harness: EngineHarness, id: InvocationId) -> int:
    return harness.journal(id).count("Signal(#1)")


def outcome(harness: EngineHarness, id: InvocationId) -> InvocationOutcome:
    return outcome_of(harness.row(id), harness.result(id))


def indexed(harness: EngineHarness) -> dict[bytes, int]:
    return {key[9:]: key[0] for key, _ in harness.partitions[0].store.outcomes.scan(b"", 99)}


@pytest.mark.parametrize("second", CancelReason)
def test_only_an_explicit_request_interrupts_cleanup(second: CancelReason) -> None:
    harness = upgraded()
    id = harness.invoke()
    cancel(harness, id, CancelReason.BULK)
    cancel(harness, id, second)
    assert signals(harness, id) == (2 if second is CancelReason.REQUESTED else 1)
    assert harness.row(id).progress.cancellation.reason == CancelReason.BULK
    harness.check()


@pytest.mark.parametrize("is_marked", [True, False])
def test_unmarked_cancel_command_of_a_parent_is_explicit(is_marked: bool) -> None:
    harness = upgraded(2)
    parent, child = harness.invoke(), harness.new_id(1)
    harness.effects(parent, e.call(2, child, e.OTHER))
    cancel(harness, child, CancelReason.BULK)
    harness.effects(parent, propagate(child) if is_marked else e.send_signal(child, 1))
    assert signals(harness, child) == (1 if is_marked else 2)


def test_cancellation_lasts_into_the_next_run_and_keeps_its_reason() -> None:
    harness = upgraded()
    id = harness.invoke(deadline_ms=harness.now_ms + 10)
    harness.advance(10)
    harness.end(id, continuation(cancels=1))
    cancel(harness, id, CancelReason.PARENT)
    assert signals(harness, id) == 0
    harness.end(id, GIVES_IN)
    assert harness.result(id) == DEADLINE_EXCEEDED


def test_deadline_during_cleanup_changes_neither_signals_nor_result() -> None:
    harness = upgraded()
    id = harness.invoke(deadline_ms=harness.now_ms + 10)
    harness.operate(Cancel, id)
    harness.advance(10)
    harness.end(id, GIVES_IN)
    assert (signals(harness, id), harness.result(id).message) == (1, "cancelled")


def test_cancellation_from_before_the_upgrade_is_not_repeated() -> None:
    harness = upgraded(version=RUNS)
    id = harness.invoke()
    harness.operate(Cancel, id)
    harness.propose(RaiseApplyVersion(LIFECYCLE, VERSIONS[LIFECYCLE]), harness.partitions[0])
    cancel(harness, id, CancelReason.BULK)
    harness.end(id, GIVES_IN)
    assert (signals(harness, id), outcome(harness, id)) == (1, InvocationOutcome.CANCELLED)


@pytest.mark.parametrize("message", ["cancelled", DEADLINE_EXCEEDED.message, "killed"])
def test_error_of_a_stopped_child_makes_its_caller_fail(message: str) -> None:
    harness = upgraded()
    id = harness.invoke()
    harness.end(id, e.output_failure(409, message))
    assert outcome(harness, id) is InvocationOutcome.FAILED


def test_outcomes_other_than_success_are_indexed_until_they_are_purged() -> None:
    harness = upgraded()
    succeeded, failed, cancelled, killed = (harness.invoke() for _ in range(4))
    harness.end(succeeded, e.output())
    harness.fail(failed, 500, "no")
    harness.operate(Cancel, cancelled)
    harness.end(cancelled, GIVES_IN)
    harness.operate(Kill, killed)
    assert indexed(harness) == {failed: 2, cancelled: 3, killed: 4}
    harness.operate(Purge, failed)
    harness.advance(e.DAY_MS)
    assert not indexed(harness)


def test_successor_that_is_replaced_before_it_starts_leaves_a_record() -> None:
    harness = upgraded()
    _, second, _ = (send(harness, body, REPLACE) for body in (b"1", b"2", b"3"))
    assert harness.result(second) == CANCELED
    assert harness.row(second).progress.cancellation.reason == CancelReason.REPLACED
    harness.check()


@pytest.mark.parametrize("kind", [Cancel, Kill])
def test_only_a_first_run_is_removed_if_it_is_stopped_before_it_starts(kind) -> None:
    harness = upgraded()
    failed = harness.invoke(e.exclusive("a"))
    harness.fail(failed, 500, "no")
    _, first_run = harness.invoke(e.exclusive("a")), harness.invoke(e.exclusive("a"))
    again, _ = rerun(harness, failed, 1)
    for id in (first_run, again):
        harness.operate(kind, id)
    assert (harness.status(first_run), harness.status(again)) == ("free", "completed")
    harness.check()


def replaced_family() -> tuple[EngineHarness, list[InvocationId], InvocationId]:
    """Replaces a holder whose child and grandchild are cancelled in turn. The last one is slow."""
    harness = upgraded(2)
    family = [send(harness, b"1", REPLACE), harness.new_id(1), harness.new_id()]
    for parent, child in pairwise(family):
        harness.effects(parent, e.call(2, child, e.OTHER))
    successor = send(harness, b"2", REPLACE)
    for parent, child in pairwise(family):
        harness.end(parent, propagate(child), GIVES_IN)
    return harness, family, successor


def test_replacement_waits_for_the_cleanup_of_all_descendants() -> None:
    harness, (holder, child, grandchild), successor = replaced_family()
    assert [harness.status(id) for id in (holder, child)] == ["suspended", "suspended"]
    harness.end(grandchild, GIVES_IN)
    harness.end(child)
    harness.advance(1)
    assert harness.status(successor) == "scheduled"
    harness.end(holder)
    harness.advance(1)
    assert (harness.status(successor), outcome(harness, holder)) == ("invoked", 3)
    harness.check()


def test_explicit_cancellation_ends_the_wait_for_children() -> None:
    harness, (holder, _, _), successor = replaced_family()
    harness.operate(Cancel, holder)
    harness.end(holder)
    harness.advance(1)
    assert harness.status(successor) == "invoked"


def test_killing_a_loop_leaves_the_batch_inputs_of_its_earlier_runs() -> None:
    harness = upgraded()
    loop, ids = harness.invoke(), [harness.new_id() for _ in range(3)]
    options = replace(BATCH, count=10)
    for number, id in enumerate(ids):
        harness.effects(loop, joining(e.send(1, id, e.SERVICE, b"%d" % number), options))
        if id != ids[-1]:
            harness.end(loop, continuation())
    harness.operate(Kill, loop)
    inputs = harness.partitions[0].store.coalesced_inputs.scan(ids[0])
    assert [item.value for _, item in inputs] == [b"0", b"1"]
    harness.check()


@pytest.mark.parametrize(
    ("cut", "expected"), [(3, InvocationOutcome.FAILED), (4, InvocationOutcome.CANCELLED)]
)
def test_rerun_that_keeps_part_of_the_cleanup_still_ends_as_cancelled(cut, expected):
    """Nobody cancels either rerun, so without the cleanup the same error must be a child's."""
    harness = upgraded()
    id = harness.invoke()
    harness.effects(id, e.run(1))
    harness.operate(Cancel, id)
    harness.end(id, e.run(2), e.run(3), GIVES_IN)
    again, _ = rerun(harness, id, cut)
    harness.end(again, GIVES_IN)
    assert outcome(harness, again) is expected
