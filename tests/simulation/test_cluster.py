"""Whole clusters under random faults.

``make sim-cluster SEEDS=20000`` runs more seeds in several processes, and prints how to repeat
failures. ``SEED=17 make sim`` runs a single one.
"""

from collections import Counter
from dataclasses import replace
from unittest.mock import Mock

import pytest
from tests.simulation.harness.cluster import cluster_run
from tests.simulation.harness.cluster.cluster_faults import DARK, PLAIN, ROUGH, STALE, Fault
from tests.simulation.harness.cluster.cluster_monitor import Monitor, watching
from tests.simulation.harness.cluster.cluster_mutations import MUTATIONS, Mutation
from tests.simulation.harness.cluster.cluster_seed import (
    Setting,
    plan_of,
    run_seed,
    run_with_unreliable_registers,
    setting_of,
)
from tests.simulation.harness.cluster.simulated_cluster import (
    SPREAD,
    THREE,
    Omissions,
    SimulatedCluster,
)
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.leadership.cost_curve import measure
from tests.simulation.harness.seeds import batches, chosen, repeatable

from perdure.cluster.log import replication_sender
from perdure.cluster.protocol.log_replica import ReplicaCore
from perdure.cluster.protocol.log_types import Member, NodeId, Store
from perdure.core.invariant import InvariantViolation
from perdure.node.routing.routed_gateway import RoutedGateway
from perdure.storage.wal_format import Frame

_FLUSHED_SECONDS = 20.0  # by then, the tables on the other disks have all records
# A violation, or a process that noticed the error itself and ended.
NOTICED = (Exception, BaseExceptionGroup, InvariantViolation, SystemExit)


@pytest.mark.slow
@pytest.mark.parametrize("seeds", batches(chosen(share=4), 10), ids=str)
def test_cluster_survives_random_faults(seeds: range) -> None:
    for seed in seeds:
        run_seed(setting_of(seed))


@pytest.mark.slow
@pytest.mark.parametrize("seeds", batches(chosen(share=8), 10), ids=str)
def test_services_are_reached_through_other_nodes(seeds: range) -> None:
    """These nodes are paused, killed and disconnected, too, also while they pass something on."""
    for seed in seeds:
        setting = replace(setting_of(seed), kinds=STALE, relayed_share=0.7)
        run_seed(setting)


def test_paused_takeover_follows_later_leaders() -> None:
    """With this seed, a node is paused during a takeover and reads beyond the end of its log."""
    run_seed(setting_of(320_506))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [33, 108])
def test_paused_leader_sends_nothing_that_flow_control_held_back(seed: int) -> None:
    """The service would execute a step that was recorded while the leader was paused."""
    run_seed(Setting(seed=seed, shape=THREE, kinds=STALE, has_drawn_limits=False, held_share=0.3))


@pytest.mark.slow
def test_failed_takeover_does_not_end_the_node() -> None:
    """With this seed, a takeover fails after its claim, and the node doesn't know the claim yet."""
    run_seed(setting_of(9_001_592))


@pytest.mark.slow
@pytest.mark.parametrize("seeds", batches(chosen(share=4), 20), ids=str)
def test_first_leader_lost_soon_after_start(seeds: range) -> None:
    for seed in seeds:

        async def main(loop: SimLoop, seed: int = seed) -> None:
            await SimulatedCluster(loop, seed).lose_leader()

        run(seed, main)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("hangs", [False, True], ids=["no room for tables", "no answer"])
def test_leadership_moves_away_from_broken_disk(seed: int, hangs: bool) -> None:
    async def main(loop: SimLoop) -> None:
        await SimulatedCluster(loop, seed).break_disk_of_leader(hangs=hangs)

    run(seed, main)


@pytest.mark.slow
@pytest.mark.parametrize("seeds", batches(chosen(share=8), 5), ids=str)
def test_disks_may_be_lost_one_after_the_other(
    seeds: range, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The last copies of some records may go with the second one. Only tables have them then.

    This happens more often if the third replica gets its records later than usual.
    """
    monkeypatch.setattr(replication_sender, "REPLICATION_ROUND_MS", 5_000)
    for seed in seeds:

        async def main(loop: SimLoop, seed: int = seed) -> None:
            cluster = SimulatedCluster(loop, seed, faults=0)
            first, second = cluster.dice.sample(range(3), 2)
            common = {"kind": "wipe", "other": 0, "length": 1.0, "level": 0.3, "is_after": True}
            gap = 1.0 + 6.0 * cluster.dice.random()
            cluster.plan = (
                Fault(node=first, gap=gap, **common),
                Fault(node=second, gap=_FLUSHED_SECONDS, **common),
            )
            await cluster.run()

        with repeatable(seed):
            run(seed, main)


def test_monitor_ignores_real_nodes_of_other_tests() -> None:
    """Such nodes run in threads of this process, and their logs have the same numbers."""
    monitor, member = Monitor(), Member(NodeId(1), b"S")
    with watching(monitor):
        for incarnation in (1, 2):
            stored = ReplicaCore(member).store(Store(2, 0, 1, incarnation, 0, 0, (b"a",)))
            assert isinstance(stored, Frame)
    monitor.raise_violation()


def test_monitor_counts_a_flush_that_a_crash_left_unreported() -> None:
    monitor, life, processor = Monitor(), Mock(), Mock(partition=0)
    life.host.partitions = [Mock(processor=processor)]
    processor.store.durable_lsn = 4
    monitor.on_durable(life, processor)
    processor.store.durable_lsn = 5
    monitor.on_boot(life)
    assert monitor._durable == {(life.machine.name, 0): 5}


@pytest.mark.long
def test_seed_is_reproducible() -> None:
    one, other = run_seed(setting_of(3)), run_seed(setting_of(3))
    assert one == other
    assert one != run_seed(setting_of(4))
    assert one != run_seed(setting_of(3), Omissions(faults=frozenset({0, 1})))
    for seed in (0, 1, 3):  # with these, followers read from other nodes
        setting = Setting(seed=seed, shape=SPREAD, kinds=PLAIN, has_drawn_limits=False)
        assert run_seed(setting) == run_seed(setting)


@pytest.mark.long
def test_all_faults_occur() -> None:
    kinds = set(PLAIN + ROUGH + DARK + STALE)
    planned = {fault.kind for seed in range(200) for fault in plan_of(setting_of(seed))}
    assert planned == kinds
    assert len({setting_of(seed).shape for seed in range(200)}) == 3
    happened = Counter[str]()
    for seed in range(4):
        setting = Setting(
            seed=seed, shape=THREE, kinds=(*sorted(kinds),), has_drawn_limits=True, faults=40
        )
        happened += run_seed(setting).happened
    assert set(happened) >= kinds


@pytest.mark.long
@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_mutation_is_noticed(mutation: Mutation, monkeypatch: pytest.MonkeyPatch) -> None:
    for owner, method, substitute in mutation.patches:
        monkeypatch.setattr(owner, method, substitute)
    for seed in mutation.seeds:
        setting = Setting(
            seed=seed,
            shape=THREE,
            kinds=mutation.kinds,
            has_drawn_limits=False,
            relayed_share=mutation.relayed_share,
        )
        try:
            run_seed(setting)
        except NOTICED:
            return
    raise AssertionError(f"{mutation.name}: no seed noticed")


@pytest.mark.long
def test_unreliable_metadata_loses_no_data() -> None:
    """``run_with_unreliable_registers`` raises if anything is lost or repeated."""
    ends = [run_with_unreliable_registers(seed) for seed in range(12)]
    assert any(end is not None and end.startswith("MetadataRegressed") for end in ends)


@pytest.mark.slow
def test_control_plane_costs() -> None:
    costs = measure(4, 24)
    assert costs.recovered_s < 10
    assert costs.replaced_s < 60
    assert 0 < costs.gossip_message_bytes <= costs.gossip_message_bytes_max < 1_000
    assert 0 < costs.wire_bytes_per_round < 5_000
    assert costs.register_bytes_each < 1_000


@pytest.mark.long
def test_runner_prints_and_shrinks_failures(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    renamed = next(item for item in MUTATIONS if item.name == "a repeated request gets another id")
    assert cluster_run.main(["--seeds", "3", "--from", "5", "--jobs", "1"]) == 0
    assert "3 of 3 seeds, 0 failed" in capsys.readouterr().out
    monkeypatch.setattr(RoutedGateway, "propose", renamed.patches[0][2])
    assert cluster_run.main(["--seeds", "3", "--from", "5", "--jobs", "2"]) == 1
    output = capsys.readouterr().out
    assert "3 failed" in output
    assert "--only 5" in output
    assert cluster_run.main(["--shrink", "5"]) == 1
    output = capsys.readouterr().out
    assert "faults that are needed: [" in output
    assert output.count(" the last +") < len(plan_of(setting_of(5)))
