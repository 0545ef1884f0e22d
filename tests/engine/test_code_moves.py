"""An invocation's row records its latest move to another deployment."""

import pytest
from tests.engine.engine_harness import PIN, EngineHarness
from tests.engine.entries import run

from perdure.engine.commands.apply_version import CODE_MOVES, VERSIONS
from perdure.engine.commands.commands import RaiseApplyVersion, Resume
from perdure.engine.tables.invocations import Pin

NEWER = Pin("dp_newer", 7)


def harness_at(version: int) -> EngineHarness:
    harness = EngineHarness()
    for partition in harness.partitions:
        harness.propose(RaiseApplyVersion(version, VERSIONS[version]), partition)
    return harness


def test_attempt_on_another_deployment_is_a_move() -> None:
    harness = harness_at(CODE_MOVES)
    invocation = harness.invoke()
    harness.effects(invocation, run(1))
    assert harness.started(invocation).progress.code_move is None
    harness.effects(invocation, run(2), pin=NEWER)
    harness.effects(invocation, run(3), pin=NEWER)
    move = harness.started(invocation).progress.code_move
    assert (move.from_deployment, move.after_index) == (PIN.deployment_id, 1)
    assert not move.is_requested


@pytest.mark.parametrize("version", [CODE_MOVES - 1, CODE_MOVES])
@pytest.mark.parametrize("pin", [PIN, NEWER])
def test_resume_on_another_deployment_is_a_move(version: int, pin: Pin) -> None:
    harness = harness_at(version)
    invocation = harness.invoke()
    harness.effects(invocation, run(1))
    harness.pause(invocation)
    harness.propose(Resume(invocation, pin), harness.partition_for(invocation))
    progress = harness.started(invocation).progress
    assert progress.pin == pin
    is_move = pin != PIN and harness.partitions[0].store.apply_version >= CODE_MOVES
    assert progress.code_move.is_requested if is_move else progress.code_move is None
