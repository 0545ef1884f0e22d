"""Partitions record what a late retry needs to know about callers that have expired."""

import pytest
from tests.engine import entries as e
from tests.engine.engine_harness import PIN, EngineHarness, upgraded

from perdure.core.ids import InvocationId
from perdure.engine.commands.apply_version import RETRY_EVIDENCE
from perdure.engine.commands.commands import Kill, Rerun
from perdure.engine.tables.invocations import first_created_at_ms

either_version = pytest.mark.parametrize("version", [RETRY_EVIDENCE - 1, RETRY_EVIDENCE])


def send_from(harness: EngineHarness, sender: InvocationId) -> InvocationId:
    child = harness.new_id(harness.partition_count - 1)
    harness.effects(sender, e.send(1, child, e.OTHER))
    return child


def rerun(harness: EngineHarness, id: InvocationId) -> InvocationId:
    new_id, lsn = harness.new_id(), harness.row(id).spec.accepted_lsn
    harness.propose(Rerun(id, lsn, new_id, 1, PIN, e.DAY_MS, e.DAY_MS), harness.partition_for(id))
    return new_id


def is_remembered(harness: EngineHarness, id: InvocationId) -> bool:
    return harness.partition_for(id).store.failed_callers.get(id) is not None


@either_version
def test_only_the_calls_of_a_root_are_marked(version: int) -> None:
    harness = upgraded(2, version)
    root = harness.invoke()
    child = send_from(harness, root)
    grandchild = send_from(harness, child)
    harness.end(root, e.output())
    new_id = rerun(harness, root)
    harness.deliver_messages()
    repeated = send_from(harness, new_id)
    marks = [harness.row(id).spec.source.is_from_root for id in (child, grandchild, repeated)]
    assert marks == [version == RETRY_EVIDENCE, False, False]
    harness.check()


@either_version
@pytest.mark.parametrize("ending", ["fails", "is killed", "is rerun", "succeeds"])
def test_root_is_remembered_unless_it_simply_succeeds(version: int, ending: str) -> None:
    harness = upgraded(1, version)
    root = harness.invoke()
    send_from(harness, root)
    if ending == "is killed":
        harness.operate(Kill, root)
    else:
        harness.end(root, e.output_failure(500, "no") if ending == "fails" else e.output())
    if ending == "is rerun":
        rerun(harness, root)
    harness.advance(2 * e.DAY_MS - 1)
    assert harness.row(root) is None
    assert is_remembered(harness, root) == (version == RETRY_EVIDENCE and ending != "succeeds")
    harness.advance(1)
    assert not is_remembered(harness, root)
    harness.check()


def test_failures_without_calls_and_nested_ones_take_no_space() -> None:
    harness = upgraded()
    alone, nested = harness.invoke(), send_from(harness, harness.invoke())
    send_from(harness, nested)
    for id in (alone, nested):
        harness.end(id, e.output_failure(500, "no"))
        assert not is_remembered(harness, id)


def test_later_failure_with_the_same_id_extends_the_period() -> None:
    harness = upgraded()
    root = harness.new_id()
    for _ in range(2):
        harness.invoke(id=root)
        send_from(harness, root)
        harness.end(root, e.output_failure(500, "no"))
        harness.advance(e.DAY_MS)
    assert is_remembered(harness, root)


@either_version
def test_rerun_of_a_rerun_knows_when_the_original_was_created(version: int) -> None:
    harness = upgraded(1, version)
    id, created_at_ms = harness.invoke(), harness.now_ms
    for _ in range(2):
        harness.end(id, e.output_failure(500, "no"))
        harness.advance(1000)
        id = rerun(harness, id)
    expected = created_at_ms if version == RETRY_EVIDENCE else 0
    assert first_created_at_ms(harness.row(id).spec) == expected
    harness.check()
