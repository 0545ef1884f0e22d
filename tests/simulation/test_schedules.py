"""Schedules on nodes that die again and again: each planned time runs, and runs once."""

import asyncio
import random
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
from tests.simulation.harness.cluster.cluster_machine import Machine, NodeClient
from tests.simulation.harness.cluster.simulated_cluster import SimulatedCluster
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.node.simulated_node import (
    HEALED,
    PARTITIONS,
    Faults,
    NodeLife,
    SimulatedNode,
)
from tests.simulation.harness.seeds import batches, chosen, repeatable

from perdure.core.errors import PerdureError
from perdure.core.hashing import key_partition_key
from perdure.core.ids import partition_of
from perdure.engine.commands.commands import PutSchedule
from perdure.engine.tables.schedules import Definition, Overlap, Schedule, Times, schedule_key
from perdure.node.schedules import calls

NAME = "every second"
DEFINITION = Definition(
    "Worker/go",
    b"[]",
    (),
    Times(every=("1s",)),
    Overlap.ALLOW,
    catch_up_most=100,
)


class ScheduledNode(SimulatedNode):
    """A node without clients. It gets a schedule in its first lives."""

    def make_life(self, faults: Faults, loop: SimLoop) -> NodeLife:
        return ScheduledLife(self, faults, loop)

    def planned(self) -> list[int]:
        """Returns the planned times of all runs that the service has completed."""
        return sorted(int.from_bytes(id[8:14]) for id in self.ledger.outputs)


class ScheduledLife(NodeLife):
    async def _serve(self) -> None:
        end = self.loop.time() + (5 if self.faults is HEALED else self.faults.seconds)
        while self.loop.time() < end:
            if self._row() is None:
                self._put()
            await asyncio.sleep(0.05)

    def _row(self) -> Schedule | None:
        store = self.host.gateway.store(key_partition_key(NAME))
        return store.schedules.get(schedule_key(NAME))

    def _put(self) -> None:
        command, key = PutSchedule(NAME, DEFINITION), key_partition_key(NAME)
        with suppress(PerdureError):  # it is repeated soon
            self.host.gateway.propose(command, key, _ignore, _ignore)


def _ignore(_: object) -> None:
    pass


@pytest.mark.slow
@pytest.mark.parametrize("seeds", batches(chosen(share=4), 5), ids=str)
def test_each_time_runs_once(seeds: range, monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in seeds:
        # Ids with chance in them: a second start of the same run would be a second invocation.
        dice = random.Random(seed)
        monkeypatch.setattr(calls, "run_uuid", partial(_random_uuid, dice))
        with repeatable(seed):
            world = ScheduledNode(seed)
            world.requests = []
            world.run(lives=8)
            planned = world.planned()
            assert len(planned) > 3
            assert planned == list(range(planned[0], planned[-1] + 1, 1000))
            assert planned[-1] > world.wall_ms - 3000


def _random_uuid(dice: random.Random, schedule: str, created_lsn: int, planned_ms: int) -> Any:
    return planned_ms << 80 | dice.getrandbits(80)


@pytest.mark.slow
def test_leaders_die_around_planned_times(monkeypatch: pytest.MonkeyPatch) -> None:
    """Three nodes. Whenever a time comes, the node that leads the schedule is killed."""
    dice = random.Random(1)
    monkeypatch.setattr(calls, "run_uuid", partial(_random_uuid, dice))
    partition_key = key_partition_key(NAME)
    partition = partition_of(partition_key, PARTITIONS)

    async def main(loop: SimLoop) -> None:
        cluster = SimulatedCluster(loop, 1)
        await cluster.start()

        def leader() -> Machine | None:
            machines = [machine for machine in cluster.machines if machine.life is not None]
            return next((each for each in machines if _leads(each, partition)), None)

        def stored() -> bool:
            machine = leader()
            if machine is None or machine.life is None:
                return False
            store = machine.life.host.gateway.store(partition_key)
            if store.schedules.get(schedule_key(NAME)) is None:
                NodeClient(machine.life).propose(
                    PutSchedule(NAME, DEFINITION), partition_key, _ignore, _ignore
                )
            return store.schedules.get(schedule_key(NAME)) is not None

        await cluster.until(stored, "the schedule is stored")
        for _ in range(6):
            machine = leader()
            while machine is None:
                await asyncio.sleep(0.05)
                machine = leader()
            now_s = loop.time()
            await asyncio.sleep(1 - now_s % 1 + dice.choice((-0.002, 0.0, 0.001, 0.004, 0.02)))
            await machine.end("kill")
            await asyncio.sleep(0.5)
            await machine.start()
        await asyncio.sleep(12)
        planned = sorted(int.from_bytes(id[8:14]) for id in cluster.work.ledger.outputs)
        assert len(planned) > 15
        assert planned == list(range(planned[0], planned[-1] + 1, 1000))
        for life in cluster.lives():
            await life.machine.end("kill")

    run(1, main)


def _leads(machine: Machine, partition: int) -> bool:
    assert machine.life is not None
    led = machine.life.host.plane.leaderships.led()
    return partition in [each for each, _ in led]
