"""A held upgrade stays reversible until it is finalized, whatever happens to the nodes."""

import asyncio
import random
from unittest.mock import patch

import pytest
from tests.simulation.harness.cluster.simulated_cluster import SimulatedCluster
from tests.simulation.harness.environment.loop import OWNER, SimLoop, run

from perdure.admin.problems.pending_features import check_finalizable
from perdure.cluster.protocol.membership import NodeMeta
from perdure.core.errors import MembershipRefused, NotImplementedHere
from perdure.engine.commands.apply_version import APPLY_VERSION, VERSIONS
from perdure.node.runtime.cluster_runtime import ClusterRuntime
from perdure.node.runtime.upgrade_hold import oldest_version, place_hold

_PREVIOUS = APPLY_VERSION - 1
_open = ClusterRuntime.open


async def _open_and_follow(runtime: ClusterRuntime) -> None:
    """Does what a server's startup does."""
    await runtime.upgrade.load()
    OWNER.get().supervisor.start("upgrade", runtime.upgrade.follow())
    await _open(runtime)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_hold_survives_restarts_and_finalize_survives_crashes(seed: int) -> None:
    async def main(loop: SimLoop) -> None:
        cluster, dice = SimulatedCluster(loop, seed), random.Random(seed)

        def versions() -> set[int]:
            stores = (
                each.processor.store for life in cluster.lives() for each in life.host.partitions
            )
            return {store.apply_version for store in stores}

        for machine in cluster.machines:
            machine.apply_version = _PREVIOUS
        await cluster.start()
        await cluster.until(lambda: versions() == {_PREVIOUS}, "the old release runs")
        await place_hold(cluster.registers, _PREVIOUS, APPLY_VERSION)
        for version in (APPLY_VERSION, _PREVIOUS, APPLY_VERSION):
            for machine in dice.sample(cluster.machines, 3):
                await machine.end(dice.choice(("stop", "kill", "power")))
                machine.apply_version = version
                await machine.start()
            await cluster.until(cluster._has_leaders, "every partition has a leader")
            await asyncio.sleep(3)
            assert versions() == {_PREVIOUS}
        life = dice.choice(cluster.lives())
        with pytest.raises(NotImplementedHere, match="perdure cluster finalize"):
            life.host.gateway.check_version(APPLY_VERSION, "new things")

        await life.run_inside(life.host.upgrade.finalize())
        await asyncio.sleep(dice.random() / 2)
        victim = dice.choice(cluster.machines)
        await victim.end("power")
        await victim.start()
        await cluster.until(lambda: versions() == {APPLY_VERSION}, "the upgrade is complete")
        await cluster._check_tables()
        for life in cluster.lives():
            await life.machine.end("kill")

    with patch.object(ClusterRuntime, "open", _open_and_follow):
        run(seed, main)


def _node(name: str, version: int, *, is_removed: bool = False) -> NodeMeta:
    return NodeMeta(name, 1, 1, "", software=VERSIONS[version], is_removed=is_removed)


def test_only_members_with_an_older_release_make_it_an_upgrade() -> None:
    new, old = _node("n1", APPLY_VERSION), _node("n2", _PREVIOUS)
    removed = _node("n3", 1, is_removed=True)
    assert oldest_version([], APPLY_VERSION) == APPLY_VERSION
    assert oldest_version([new, removed], APPLY_VERSION) == APPLY_VERSION
    assert oldest_version([new, old, removed], APPLY_VERSION) == _PREVIOUS


def test_finalizing_needs_all_members_upgraded_and_up() -> None:
    new = _node("n1", APPLY_VERSION)
    check_finalizable([(new, True), (_node("n3", 1, is_removed=True), False)])
    with pytest.raises(MembershipRefused, match="upgrade n2"):
        check_finalizable([(new, True), (_node("n2", _PREVIOUS), True)])
    with pytest.raises(MembershipRefused, match="start or remove n1"):
        check_finalizable([(new, False)])
