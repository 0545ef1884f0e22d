"""Clusters that are killed at an old apply version, and restarted on this release."""

from collections import Counter
from contextlib import nullcontext

import pytest
from tests.simulation.harness.cluster.old_release import terms_without_a_raise
from tests.simulation.harness.cluster.stopped_upgrade import (
    Sabotage,
    StoppedCluster,
    tables_raised_at_open,
)
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.node.simulated_node import Violation
from tests.simulation.harness.seeds import batches, chosen, repeatable

pytestmark = pytest.mark.slow

_SAMPLE = range(14)  # two turns of the shapes


def _run_seed(seed: int, sabotage: Sabotage = nullcontext) -> Counter[str]:
    """Runs a seed, and returns what happened in it."""
    happened = Counter[str]()

    async def main(loop: SimLoop) -> None:
        cluster = StoppedCluster(loop, seed, sabotage)
        await cluster.run()
        happened.update(cluster.happened)

    with repeatable(seed):
        run(seed, main)
    return happened


@pytest.mark.parametrize("seeds", batches(chosen(share=8), 5), ids=str)
def test_old_cluster_resumes_its_work_on_this_release(seeds: range) -> None:
    for seed in seeds:
        _run_seed(seed)


@pytest.mark.long
def test_seeds_reach_the_hard_cases() -> None:
    cases = {
        "old records replayed",
        "tables at different positions",
        "finished without old nodes",
        "returned without roles",
    }
    for seed in _SAMPLE:
        cases -= {case for case, count in _run_seed(seed).items() if count}
        if not cases:
            break
    assert not cases


@pytest.mark.long
@pytest.mark.parametrize(
    ("sabotage", "symptom"),
    [(terms_without_a_raise, "a node leads"), (tables_raised_at_open, "replicas of partition")],
)
def test_simulation_notices_a_wrong_upgrade(sabotage: Sabotage, symptom: str) -> None:
    violation = pytest.RaisesExc(Violation, match=symptom)
    with pytest.RaisesGroup(violation, allow_unwrapped=True):
        for seed in _SAMPLE:
            _run_seed(seed, sabotage)
