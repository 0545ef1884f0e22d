"""The leader's scan finds every waiting invocation whose handler's pools have changed."""

import asyncio
from collections.abc import Callable

import pytest
from tests.engine.engine_harness import EngineHarness
from tests.engine.entries import sleep
from tests.engine.shared_pool_calls import SERVICE, submit
from tests.simulation.harness.environment.loop import run

from perdure.core.ids import InvocationId
from perdure.engine.commands.apply_version import POOL_CHANGES
from perdure.engine.commands.commands import RaiseApplyVersion
from perdure.engine.commands.effects import BackOff
from perdure.engine.commands.pool_commands import ChangePools
from perdure.engine.tables.ruleset import Rule
from perdure.node.partition.pool_change_scan import PAGE_COUNT, PoolChangeScan
from perdure.node.registry.current_pools import CurrentPools
from perdure.node.registry.memberships import parse_pool
from perdure.node.registry.model import Registry
from perdure.node.registry.pool_members import HandlerPools, Pool


class Partition:
    def __init__(self, apply_version: int = POOL_CHANGES) -> None:
        self.harness = EngineHarness()
        self.raise_to(apply_version)
        self.harness.set_rules(**{"@old": Rule(2), "@new": Rule(0)})
        self.proposed: list[ChangePools] = []
        self.has_limits = True
        self.use("@new")

    def raise_to(self, version: int) -> None:
        self.harness.propose(RaiseApplyVersion(version, "0.14.0"), self.harness.partitions[0])

    def use(self, name: str) -> None:
        pools = {SERVICE.handler_name(): HandlerPools([Pool(0, name, parse_pool(name), None)])}
        self.current = CurrentPools(Registry(), pools, (), lambda _: self.has_limits)

    def lead(self) -> PoolChangeScan:
        def propose(command: ChangePools, on_applied: Callable[[None], None]) -> None:
            self.proposed.append(command)
            self.harness.propose(command, self.harness.partitions[0])
            on_applied(None)

        scan = PoolChangeScan(self.harness.partitions[0].store, lambda: self.current, propose)
        scan.start()
        return scan

    def pools(self, ids: list[InvocationId]) -> set[str]:
        return {pool for id in ids for pool in self.harness.row(id).spec.flow.pools}


def test_backlog_moves_in_pages_and_running_calls_follow_when_they_stop() -> None:
    async def main(_: object) -> None:
        partition = Partition()
        harness = partition.harness
        retrying, first, second, *waiting = submit(harness, *["@old"] * (PAGE_COUNT + 5))
        harness.effects(retrying, BackOff(harness.now_ms + 10**6, 1, 1))
        delayed = harness.invoke(SERVICE, execute_at_ms=harness.now_ms + 10**6)
        partition.lead()
        await asyncio.sleep(5)
        assert partition.pools([retrying, delayed, *waiting]) == {"@new"}
        assert partition.pools([first, second]) == {"@old"}
        assert max(len(command.changes) for command in partition.proposed) <= PAGE_COUNT
        harness.effects(first, sleep(1, harness.now_ms + 10**6))
        harness.suspend(first, 1)
        await asyncio.sleep(5)
        assert partition.pools([first]) == {"@new"}

    run(0, main)


@pytest.mark.parametrize("name", ["@old", "@new"], ids=["rolled back", "unchanged"])
def test_new_leader_finishes_an_interrupted_scan_but_repeats_no_other(name: str) -> None:
    async def main(_: object) -> None:
        partition = Partition()
        partition.harness.set_rules(**{"@old": Rule(0), "@new": Rule(0)})
        partition.use("@old")
        ids = submit(partition.harness, *["@old"] * (PAGE_COUNT + 1))
        scan = partition.lead()
        await asyncio.sleep(5)
        partition.use("@new")
        scan.update()
        await asyncio.sleep(0.01)
        scan.stop()
        assert partition.pools(ids) == {"@old", "@new"}
        partition.use(name)
        partition.lead()
        await asyncio.sleep(5)
        assert partition.pools(ids) == {name}
        partition.proposed.clear()
        partition.lead()
        await asyncio.sleep(5)
        assert not partition.proposed

    run(0, main)


def test_scan_waits_for_the_upgrade_and_for_the_limits() -> None:
    async def main(_: object) -> None:
        partition = Partition(apply_version=POOL_CHANGES - 1)
        *_, id = submit(partition.harness, *["@old"] * 3)
        partition.lead()
        await asyncio.sleep(5)
        partition.has_limits = False
        partition.raise_to(POOL_CHANGES)
        await asyncio.sleep(5)
        assert not partition.proposed
        partition.has_limits = True
        await asyncio.sleep(5)
        assert partition.pools([id]) == {"@new"}

    run(0, main)
