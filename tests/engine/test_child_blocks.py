"""Which invocations place their children in blocks after an upgrade."""

import pytest
from msgspec.structs import replace
from tests.engine import entries as e
from tests.engine.engine_harness import harness_at
from tests.engine.lifecycle_steps import continuation, restart

from perdure.engine.commands.apply_version import CHILD_BLOCKS, VERSIONS
from perdure.engine.commands.commands import RaiseApplyVersion

pytestmark = pytest.mark.parametrize("is_new", [False, True])


def start_and_upgrade(is_new: bool):
    harness = harness_at(CHILD_BLOCKS if is_new else CHILD_BLOCKS - 1)
    root = harness.invoke()
    upgrade = RaiseApplyVersion(CHILD_BLOCKS, VERSIONS[CHILD_BLOCKS])
    harness.propose(upgrade, harness.partition_for(root))
    return harness, root


def call_from(harness, caller, seed: int):
    child = harness.new_id()
    call = e.call(2, child, e.OTHER)
    harness.effects(caller, replace(call, call=replace(call.call, seed=seed)))
    return child


def test_derived_descendants_follow_their_root(is_new: bool) -> None:
    harness, root = start_and_upgrade(is_new)
    child = call_from(harness, root, seed=17)
    grandchild = call_from(harness, child, seed=18)
    for each in root, child, grandchild:
        assert harness.row(each).spec.has_child_blocks == is_new


def test_work_that_no_restore_repeats_uses_blocks(is_new: bool) -> None:
    harness, root = start_and_upgrade(is_new)
    for each in harness.invoke(), call_from(harness, root, seed=0):
        assert harness.row(each).spec.has_child_blocks


def test_later_runs_follow_the_first(is_new: bool) -> None:
    harness, root = start_and_upgrade(is_new)
    harness.end(root, continuation(signals_digest=b"signals"))
    assert harness.row(root).spec.has_child_blocks == is_new
    harness.end(root, e.output(b"done"))
    restarted, _ = restart(harness, root)
    assert harness.row(restarted).spec.has_child_blocks == is_new
