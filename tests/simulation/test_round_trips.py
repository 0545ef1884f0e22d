"""Counts the round trips of calls in a cluster whose nodes are far apart, in virtual time."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from itertools import count

import pytest
from tests.simulation.harness.cluster.cluster_machine import ClusterLife, NodeClient
from tests.simulation.harness.cluster.simulated_cluster import SimulatedCluster
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.node.simulated_node import DAY_MS, PARTITIONS
from tests.simulation.harness.services.service import Program

from perdure.core.errors import PerdureError
from perdure.core.hashing import key_partition_key
from perdure.core.ids import make_invocation_id, partition_of
from perdure.engine.commands.commands import Invoke
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.tables.invocations import (
    HandlerKind,
    Result,
    Source,
    SourceKind,
    Success,
    Target,
)
from perdure.engine.tables.keys import object_group, state_suffix
from perdure.node.routing.partition_rpc import PartitionRpc
from perdure.node.routing.routed_gateway import ROUTE_PUSHED_RESULT_MS

ROUND_TRIP_S = 0.2
KEYS = {partition_of(key_partition_key(f"k{n}"), PARTITIONS): f"k{n}" for n in range(40)}
"""An object key for each partition."""


class DistantCluster(SimulatedCluster):
    """Three nodes that each lead one partition."""

    def __init__(self, loop: SimLoop) -> None:
        super().__init__(loop, 1)
        self.is_flaky = False
        self._numbers = count(1)

    async def open(self) -> None:
        await self.start()
        await self.until(
            lambda: all(len(life.host.plane.leaderships.led()) == 1 for life in self.lives()),
            "each node leads a partition",
        )
        self.network.faults.latency_min = self.network.faults.latency_max = ROUND_TRIP_S / 2
        await asyncio.sleep(3)  # leaders of quiet partitions are no longer sure that they lead

    def leader(self, partition: int) -> ClusterLife:
        return next(life for life in self.lives() if life.host.gateway.leads(partition))

    async def call(
        self, at: ClusterLife, partition: int, program: Program | None = None
    ) -> tuple[float, float]:
        """Calls an object, or a service that runs a program.

        Returns the round trips until the call was accepted, and until it had its result.
        """
        key = key_partition_key(KEYS[partition])
        target = Target("Counter", "add", KEYS[partition], HandlerKind.EXCLUSIVE)
        if program is not None:
            target = Target("Worker", "go", None, HandlerKind.SERVICE)
        command = Invoke(
            id=make_invocation_id(key, next(self._numbers)),
            target=target,
            source=Source(SourceKind.INGRESS),
            sink=None,
            execute_at_ms=0,
            idempotency_key=None,
            completion_retention_ms=DAY_MS,
            journal_retention_ms=DAY_MS,
            input=input_entry([], json.dumps(program or []).encode()),
        )
        client, began, times = NodeClient(at), self.loop.time(), list[float]()
        done: asyncio.Future[Result | PerdureError] = self.loop.create_future()

        def on_applied(_: object) -> None:
            times.append(self.loop.time())
            client.wait(command.id, done.set_result)

        client.propose(command, key, on_applied, done.set_result, is_awaited=True)
        assert isinstance(await done, Success)
        return (times[0] - began) / ROUND_TRIP_S, (self.loop.time() - began) / ROUND_TRIP_S


def simulate(body: Callable[[DistantCluster], Awaitable[None]]) -> None:
    async def main(loop: SimLoop) -> None:
        cluster = DistantCluster(loop)
        await cluster.open()
        await body(cluster)
        await asyncio.sleep(ROUND_TRIP_S)
        assert not any(life.host.gateway.pending for life in cluster.lives())
        for machine in cluster.machines:
            await machine.end("kill")

    run(1, main)


def test_call_to_another_node_costs_one_more_round_trip() -> None:
    async def body(cluster: DistantCluster) -> None:
        _, here = await cluster.call(cluster.leader(0), 0)
        accepted, elsewhere = await cluster.call(cluster.leader(1), 0)
        assert elsewhere - here < 1.15
        assert accepted < 2.35  # the response waits briefly for a result

    simulate(body)


def test_call_to_a_quiet_partition_needs_no_confirmation() -> None:
    async def body(cluster: DistantCluster) -> None:
        caller = cluster.leader(0)
        _, quiet = await cluster.call(caller, 0, [["add", KEYS[1]]])
        busy = asyncio.ensure_future(cluster.call(cluster.leader(1), 1, [["run"]] * 12))
        _, active = await cluster.call(caller, 0, [["add", KEYS[1]]])
        await busy
        assert abs(quiet - active) < 0.2

    simulate(body)


def test_caller_asks_for_a_result_that_was_not_pushed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PartitionRpc, "_push", lambda *_: None)

    async def body(cluster: DistantCluster) -> None:
        accepted, ended = await cluster.call(cluster.leader(1), 0)
        assert ended - accepted < ROUTE_PUSHED_RESULT_MS / 1000 / ROUND_TRIP_S + 2.1

    simulate(body)


def test_long_call_gets_its_result_once() -> None:
    async def body(cluster: DistantCluster) -> None:
        program = [["sleep", 2 * ROUTE_PUSHED_RESULT_MS]]
        _, here = await cluster.call(cluster.leader(0), 0, program)
        _, elsewhere = await cluster.call(cluster.leader(1), 0, program)
        assert elsewhere - here < 1.15

    simulate(body)


def test_call_ends_if_its_leader_dies_before_the_push() -> None:
    async def body(cluster: DistantCluster) -> None:
        call = asyncio.ensure_future(cluster.call(cluster.leader(1), 0, [["run"]] * 5))
        await asyncio.sleep(3 * ROUND_TRIP_S)
        await cluster.leader(0).machine.end("power")
        accepted, _ = await call
        assert accepted < 3

    simulate(body)


@pytest.mark.slow
@pytest.mark.parametrize("is_leader_lost", [False, True])
def test_calls_that_queue_for_one_object_each_run_once(is_leader_lost: bool) -> None:
    """Their records are deferred, so some aren't on any disk when the leader dies."""

    async def body(cluster: DistantCluster) -> None:
        async def call_after(seconds: float) -> None:
            await asyncio.sleep(seconds)
            await cluster.call(caller, 0)

        caller, leader = cluster.leader(1), cluster.leader(0)
        calls = asyncio.gather(*(call_after(0.03 * number) for number in range(25)))
        log = leader.host.partitions[0].leader._log
        assert log is not None
        async with asyncio.timeout(10):
            while log._deferral is None:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
        if is_leader_lost:
            await leader.machine.end("power")
        await calls
        state = cluster.leader(0).host.partitions[0].processor.store.state
        entry = state.get(object_group("Counter", KEYS[0]), state_suffix(b"n"))
        assert entry is not None and int(entry.value) == 25

    simulate(body)
