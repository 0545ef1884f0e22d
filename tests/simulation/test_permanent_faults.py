"""Clusters must keep serving while links stay broken.

``make sim-cluster PERMANENT=1 SEEDS=2000`` runs more seeds, and prints the longest pauses.
"""

import pytest
from tests.simulation.harness.cluster.cluster_seed import permanent_setting_of, run_seed
from tests.simulation.harness.cluster.simulated_cluster import NoProgress
from tests.simulation.harness.seeds import chosen, repeatable

from perdure.cluster.transport import fabric

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", chosen(share=13))
def test_ready_nodes_serve_during_a_permanent_fault(seed: int) -> None:
    with repeatable(seed):
        result = run_seed(permanent_setting_of(seed))
    assert result.happened["probe completed"]


@pytest.mark.long
@pytest.mark.parametrize("seed", [6, 26])
def test_node_whose_routes_all_flap_holds_up_no_calls(seed: int) -> None:
    result = run_seed(permanent_setting_of(seed, ["several-flapping"]))
    assert result.happened["probe abandoned"]


def test_reconnected_node_stays_ready_when_the_next_one_is_cut_off() -> None:
    assert run_seed(permanent_setting_of(10377, ["isolated"])).pause_seconds < 10


def test_node_stays_ready_while_it_changes_routes() -> None:
    assert run_seed(permanent_setting_of(20209, ["one-way"])).pause_seconds < 10


def test_simulation_fails_without_relaying(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fabric, "choose_detour", lambda *_, **__: None)
    with pytest.raises(NoProgress):
        for seed in range(5):
            run_seed(permanent_setting_of(seed, ["two-way"]))
