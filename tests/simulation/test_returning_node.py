"""A node that returns after a network partition deposes none of the leaders that it missed."""

import asyncio

import pytest
from msgspec.structs import replace
from tests.simulation.harness.cluster.cluster_machine import ClusterLife
from tests.simulation.harness.cluster.simulated_cluster import Shape
from tests.simulation.harness.cluster.simulated_zones import ZonedCluster
from tests.simulation.harness.environment.loop import SimLoop, run

from perdure.cluster.metadata.register_store import CasOutcome
from perdure.cluster.protocol.leadership import LeadershipCore
from perdure.node.runtime.cluster_runtime import ClusterPorts

pytestmark = pytest.mark.slow


class _DelayedRegisters:
    """Delays writes while ``is_reachable`` is clear, as a connection that is cut off does."""

    def __init__(self, world: ZonedCluster, is_reachable: asyncio.Event) -> None:
        self._registers, self._is_reachable = world.registers, is_reachable
        self.get, self.scan = self._registers.get, self._registers.scan
        self.watch = self._registers.watch

    async def cas(self, key: str, expected: int | None, value: bytes) -> CasOutcome:
        await self._is_reachable.wait()
        return await self._registers.cas(key, expected, value)


class _SplitCluster(ZonedCluster):
    """Two of five nodes are cut off together, so neither considers itself isolated."""

    def __init__(self, loop: SimLoop) -> None:
        super().__init__(loop, 1, Shape(nodes=5, replicas=5))
        self.minority, self.majority = self.machines[3:], self.machines[:3]
        self.is_connected = asyncio.Event()
        self.is_connected.set()

    def equip(self, life: ClusterLife, ports: ClusterPorts) -> ClusterPorts:
        if life.machine not in self.minority:
            return ports
        return replace(ports, registers=_DelayedRegisters(self, self.is_connected))

    async def count_deposed(self, sessions_after_s: float) -> int:
        await self.start()
        await self.until(self._has_leaders, "every partition has one leader")
        await asyncio.sleep(5.0)
        self.is_connected.clear()
        for one in self.minority:
            for other in self.majority:
                self.network.cut(one.host, other.host)
                self.network.cut(other.host, one.host)
        await asyncio.sleep(10.0)
        before = [meta.chain[-1] for meta in self.metas()]
        assert {segment.writer.node for segment in before} <= {1, 2, 3}
        self.loop.call_later(max(sessions_after_s, 0.0), self.network.heal)
        self.loop.call_later(max(-sessions_after_s, 0.0), self.is_connected.set)
        await asyncio.sleep(12.0)
        metas = self.metas()
        assert self._has_leaders()
        assert any(meta.epoch > old.epoch for meta, old in zip(metas, before, strict=True))
        await self.end_all(self.machines, "kill")
        return sum(meta.chain[-1] != old for meta, old in zip(metas, before, strict=True))


def _count_deposed(sessions_after_s: float) -> int:
    """Runs the scenario. The other nodes become reachable this long after the metadata."""
    counts: list[int] = []

    async def main(loop: SimLoop) -> None:
        counts.append(await _SplitCluster(loop).count_deposed(sessions_after_s))

    run(1, main)
    return counts[0]


@pytest.mark.parametrize("sessions_after_s", [-3.0, 0.0, 2.0])
def test_late_claims_depose_no_leader(sessions_after_s: float) -> None:
    assert _count_deposed(sessions_after_s) == 0


@pytest.mark.long
def test_unchecked_claims_are_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LeadershipCore, "check_claim", lambda *_: None)
    assert _count_deposed(0.0) > 0
