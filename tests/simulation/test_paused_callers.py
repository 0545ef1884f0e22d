"""Callers of a handler that has paused until its code is corrected, and leaders that change."""

import asyncio
import random

from tests.simulation.harness.cluster.cluster_machine import ClusterLife
from tests.simulation.harness.cluster.simulated_cluster import SimulatedCluster
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.ports import SimClock
from tests.simulation.harness.node.simulated_node import DAY_MS, PARTITIONS
from tests.simulation.harness.services.sdk_service import SdkCaller, SdkProcess, catalogue_of

from perdure import App, Retry, Service, step
from perdure.core.errors import InvocationPaused, OutcomeUnknown, PartitionUnavailable, PerdureError
from perdure.core.ids import make_invocation_id, partition_key_of, partition_of
from perdure.engine.commands.commands import Invoke
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.tables.invocations import HandlerKind, Result, Source, SourceKind, Target
from perdure.node.registry.catalogue import Catalogue

ID = make_invocation_id(1 << 63, 1)
PARTITION = partition_of(partition_key_of(ID), PARTITIONS)
shop = Service("Shop", elsewhere=True)


@step(retry=Retry(on=OSError, first=0.01))
async def charge(accounts: dict[str, str]) -> str:
    return accounts["4242"]


@shop.handler
async def pay() -> str:
    return await charge({})


class ShopCluster(SimulatedCluster):
    """A cluster that calls a handler with a mistake."""

    def __init__(self, loop: SimLoop, seed: int) -> None:
        super().__init__(loop, seed)
        app = App(shop)
        self._catalogue = catalogue_of(app)
        self._process = SdkProcess(app, random.Random(seed), SimClock(loop), 0.0)

    def make_catalogue(self) -> Catalogue:
        return self._catalogue

    def make_caller(self, life: ClusterLife, dice: random.Random) -> SdkCaller:
        return SdkCaller(self._process, dice, life.clock, self.context)

    def streams_url(self, life: ClusterLife) -> str:
        return f"http://{life.machine.name}/"

    def leaders(self) -> list[ClusterLife]:
        return [life for life in self.lives() if life.host.gateway.leads(PARTITION)]

    async def ask(self) -> Result | PerdureError:
        """Waits for the result at each node in turn, as a client does."""
        for number in range(100):
            lives = self.lives()
            reply: asyncio.Future[Result | PerdureError] = self.loop.create_future()
            try:
                life = lives[number % len(lives)]
                await life.run_inside(_wait(life, reply))
                outcome = await reply
            except PerdureError as error:
                outcome = error
            if not isinstance(outcome, PartitionUnavailable | OutcomeUnknown):
                return outcome
            await asyncio.sleep(0.1)
        raise AssertionError(outcome)


async def _wait(life: ClusterLife, reply: "asyncio.Future[Result | PerdureError]") -> None:
    life.host.gateway.wait(ID, reply.set_result)


async def _live(loop: SimLoop) -> None:
    cluster = ShopCluster(loop, 1)
    await cluster.start()
    await cluster.until(lambda: bool(cluster.leaders()), "the partition is led")
    command = Invoke(
        id=ID,
        target=Target("Shop", "pay", None, HandlerKind.SERVICE),
        source=Source(SourceKind.INGRESS),
        sink=None,
        execute_at_ms=0,
        idempotency_key=None,
        completion_retention_ms=DAY_MS,
        journal_retention_ms=DAY_MS,
        input=input_entry([], b""),
    )
    accepted = loop.create_future()
    cluster.node_clients()[0].propose(
        command, partition_key_of(ID), accepted.set_result, accepted.set_exception
    )
    await accepted
    async with asyncio.timeout(60):
        assert isinstance(await cluster.ask(), InvocationPaused)
    (leader,) = cluster.leaders()
    await leader.machine.end("kill")
    await cluster.until(lambda: bool(cluster.leaders()), "another node leads")
    async with asyncio.timeout(60):
        assert isinstance(await cluster.ask(), InvocationPaused)
    for life in cluster.lives():
        await life.machine.end("stop")


def test_caller_learns_of_the_pause_after_a_change_of_the_leader() -> None:
    run(1, _live)
