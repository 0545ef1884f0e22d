"""Which nodes start after a restore has taken over their cluster's snapshot destination."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from msgspec.structs import replace
from tests.simulation.harness.cluster.cluster_machine import ClusterLife, Machine
from tests.simulation.harness.cluster.simulated_cluster import SimulatedCluster
from tests.simulation.harness.environment.loop import SimLoop, run

from perdure.core.errors import SnapshotForeign
from perdure.node.runtime.cluster_runtime import ClusterPorts
from perdure.node.snapshots.destination.replacement_check import Replacement
from perdure.node.upkeep.scrubber import schedule_scrub

pytestmark = pytest.mark.slow


class Site(SimulatedCluster):
    """Three nodes whose destination the test can take over."""

    replacement: Replacement | None = None
    # The machines that can't reach the object store.
    without_store: tuple[Machine, ...] = ()

    def equip(self, life: ClusterLife, ports: ClusterPorts) -> ClusterPorts:
        async def find() -> Replacement | None:
            return None if life.machine in self.without_store else self.replacement

        return replace(ports, find_replacement=find)

    async def take_over(self) -> None:
        await asyncio.sleep(3)
        self.replacement = Replacement("s3://bucket", 2, self.lives()[0].clock.now_ms())
        await asyncio.sleep(1)

    async def wait_for_leaders(self) -> None:
        await self.until(self._has_leaders, "every partition has one leader")

    async def do_work(self) -> None:
        await self.wait_for_leaders()
        life = self.lives()[0]
        await life.run_inside(schedule_scrub(life.host.gateway, None))

    async def end_all(self, how: str) -> None:
        for life in self.lives():
            await life.machine.end(how)

    async def start_together(self, *machines: Machine) -> list[bool]:
        return await asyncio.gather(*map(starts, machines or self.machines))


async def starts(machine: Machine) -> bool:
    try:
        await machine.start()
    except SnapshotForeign:
        life, machine.life = machine.life, None
        await life.abort_start()
        return False
    return True


def play(story: Callable[[Site], Awaitable[None]]) -> None:
    async def main(loop: SimLoop) -> None:
        site = Site(loop, 1, kinds=("kill",))
        await site.start()
        await site.do_work()
        async with asyncio.timeout(900):
            await story(site)
        await site.end_all("kill")

    run(1, main)


@pytest.mark.parametrize("how", ["power", "stop"])
def test_replaced_cluster_refuses_every_start(how) -> None:
    async def story(site: Site) -> None:
        await site.take_over()
        await site.end_all(how)
        assert await site.start_together() == [False] * 3
        assert await site.start_together(*site.machines[:2]) == [False] * 2
        first = asyncio.ensure_future(starts(site.machines[2]))
        await asyncio.sleep(300)
        assert not first.done()
        assert [await starts(site.machines[0]), await first] == [False] * 2

    play(story)


def test_lone_survivor_of_an_outage_does_not_revive_the_cluster() -> None:
    async def story(site: Site) -> None:
        lost = site.machines[1:]
        for machine in lost:
            await machine.end("power")
        await asyncio.sleep(30)
        await site.take_over()
        assert await site.start_together(*lost) == [False] * 2

    play(story)


def test_inspecting_a_replaced_cluster_is_neither_work_nor_serving() -> None:
    async def story(site: Site) -> None:
        await site.take_over()
        await site.end_all("power")
        for machine in site.machines:
            machine.is_read_only = True
        assert await site.start_together() == [True] * 3
        await site.wait_for_leaders()
        await asyncio.sleep(3)
        await site.machines[0].end("stop")
        for machine in site.machines:
            machine.is_read_only = False
        assert not await starts(site.machines[0])
        await site.end_all("stop")
        assert await site.start_together() == [False] * 3

    play(story)


def test_node_without_the_store_starts_but_does_not_revive_the_cluster() -> None:
    async def story(site: Site) -> None:
        await site.take_over()
        await site.end_all("power")
        site.without_store = (site.machines[0],)
        assert await site.start_together() == [True, False, False]
        assert not site.lives()[0].host.plane.leaderships.led()

    play(story)


def test_restarted_node_joins_an_idle_cluster() -> None:
    async def story(site: Site) -> None:
        await site.take_over()
        for machine in site.machines:
            await machine.end("power")
            assert await starts(machine)
            await site.wait_for_leaders()
            await asyncio.sleep(10)
            assert not machine.life.host.plane.detector.unreachable()
        await site.do_work()

    play(story)


@pytest.mark.parametrize("idle_s", [0, 60])
def test_outdated_node_waits_for_peers_that_have_worked(idle_s) -> None:
    async def story(site: Site) -> None:
        outdated, *others = site.machines
        await outdated.end("power")
        await site.take_over()
        await site.do_work()
        await asyncio.sleep(idle_s)  # Without this, the work is only in the log.
        await site.end_all("power")
        first = asyncio.ensure_future(starts(outdated))
        await asyncio.sleep(300)
        assert [*await site.start_together(*others), await first] == [True] * 3
        await site.do_work()

    play(story)


@pytest.mark.long
def test_read_only_node_leads_only_while_all_are_read_only() -> None:
    async def story(site: Site) -> None:
        def are_leaders_writable() -> bool:
            leaders = [life for life in site.lives() if life.host.plane.leaderships.led()]
            return site._has_leaders() and not any(life.machine.is_read_only for life in leaders)

        for is_read_only in (True, False):
            for machine in site.machines:
                await machine.end("stop")
                machine.is_read_only = is_read_only
                await machine.start()
                await asyncio.sleep(90)  # long enough for the leaders to be rebalanced
                assert site._has_leaders()
                assert are_leaders_writable() != all(each.is_read_only for each in site.machines)

    play(story)
