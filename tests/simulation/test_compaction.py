"""A node that compacts all the time, under power losses, kills and full disks.

The compactor, the reserve and the tracking of missed changes are the real ones. The order of LMDB's
syncs and renames is tested in tests/storage/test_compaction.py.
"""

from collections import Counter

import pytest
from msgspec.structs import replace
from tests.simulation.harness.environment.loop import SimLoop
from tests.simulation.harness.node import simulated_node
from tests.simulation.harness.node.compaction import CompactingLife
from tests.simulation.harness.node.simulated_node import Faults, NodeLife, SimulatedNode
from tests.simulation.harness.seeds import batches, chosen, repeatable

from perdure.core.errors import PerdureError
from perdure.core.invariant import InvariantViolation
from perdure.storage.compaction import MissedChanges

SEEDS = chosen(share=16)


class _Node(SimulatedNode):
    def make_life(self, faults: Faults, loop: SimLoop) -> NodeLife:
        return CompactingLife(self, faults, loop)


@pytest.fixture(autouse=True)
def small_log_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(simulated_node, "SIZES", replace(simulated_node.SIZES, small_file=32768))


@pytest.mark.slow
@pytest.mark.parametrize("seeds", batches(SEEDS, 10), ids=str)
def test_acknowledged_invocations_survive_compaction(seeds: range) -> None:
    for seed in seeds:
        with repeatable(seed):
            _Node(seed).run(lives=4)


@pytest.mark.long
def test_all_steps_occur() -> None:
    happened = Counter[str]()
    for seed in range(1000, 1006):
        node = _Node(seed)
        node.run(lives=4)
        happened += node.happened
    assert all(happened[what] for what in ("power", "switched", "caught up", "short of space"))


@pytest.mark.long
def test_losing_missed_changes_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MissedChanges, "add", lambda *_: None)
    with pytest.raises((AssertionError, PerdureError, InvariantViolation, TimeoutError)):
        for seed in range(100):
            _Node(seed).run(lives=4)
