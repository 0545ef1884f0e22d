"""Clients of a simulated cluster, which repeat requests and complete awakeables."""

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TypeVar

from tests.simulation.harness.cluster.cluster_machine import NodeClient
from tests.simulation.harness.cluster.cluster_monitor import Monitor
from tests.simulation.harness.node.simulated_node import Request, SimulatedNode, Violation

from perdure.core.errors import PerdureError
from perdure.core.ids import InvocationId, partition_key_of
from perdure.engine.commands.actions import Existing, Outcome
from perdure.engine.commands.commands import Signal
from perdure.engine.tables.invocations import Result
from perdure.proto import service_pb2 as pb

T = TypeVar("T")


class ClusterClients:
    """Sends requests to random nodes that are up, spread over the first ``seconds``."""

    def __init__(
        self,
        dice: random.Random,
        work: SimulatedNode,
        happened: Counter[str],
        node_clients: Callable[[], list[NodeClient]],
        seconds: float,
        monitor: Monitor,
    ) -> None:
        self._monitor = monitor
        self._dice = dice
        self._work = work
        self._happened = happened
        self._node_clients = node_clients
        self._seconds = seconds
        self._delayed: list[asyncio.Event] = []

    def hurry(self) -> None:
        """Makes one of the delayed clients send its request now."""
        if self._delayed:
            self._delayed.pop(0).set()

    async def request_until_done(self, request: Request) -> None:
        """Sends a request to random nodes, under the same id, until its result is known."""
        await self._wait_for(self._dice.random() * self._seconds)
        while request.result is None:
            node_clients = self._node_clients()
            if not node_clients:
                await asyncio.sleep(0.05)
                continue
            node_client = self._dice.choice(node_clients)
            reply: asyncio.Future[Result | PerdureError] = (
                asyncio.get_running_loop().create_future()
            )
            node_client.propose(
                request.command,
                partition_key_of(request.command.id),
                partial(self._on_accepted, node_client, request, request.is_acknowledged, reply),
                partial(_resolve, reply),
                is_awaited=request.command.id[-1] % 2 == 0,
            )
            try:
                async with asyncio.timeout(self._dice.choice((2.0, 8.0, 30.0))):
                    outcome = await reply
            except TimeoutError:
                await asyncio.sleep(0.02)
                continue
            if isinstance(outcome, PerdureError):
                self._happened["client " + outcome.code] += 1
                await asyncio.sleep(0.02)
            else:
                request.finish(outcome)

    async def _wait_for(self, seconds: float) -> None:
        hurry = asyncio.Event()
        self._delayed.append(hurry)
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await hurry.wait()
        if hurry in self._delayed:
            self._delayed.remove(hurry)

    def _on_accepted(
        self,
        node_client: NodeClient,
        request: Request,
        was_acknowledged: bool,  # when it was sent: replies may come late and in any order
        reply: "asyncio.Future[Result | PerdureError]",
        outcome: Outcome,
    ) -> None:
        if was_acknowledged and not isinstance(outcome, Existing):
            raise Violation(f"{request.command.id.hex()} was acknowledged and then forgotten")
        request.is_acknowledged = True
        self._monitor.on_acknowledged(request.command.id)
        if isinstance(outcome, Existing) and outcome.result is not None:
            _resolve(reply, outcome.result)
        else:
            node_client.wait(request.command.id, partial(_resolve, reply))

    async def complete_awakeables(self) -> None:
        awakeables = self._work.ledger.awakeables
        while True:
            await asyncio.sleep(self._dice.choice((0.05, 0.2)))
            for (invocation, index), is_done in list(awakeables.items()):
                if not is_done and self._node_clients():
                    await self._signal(invocation, index)

    async def _signal(self, invocation: InvocationId, index: int) -> None:
        note = pb.NotificationMessage(signal_idx=index, value=pb.Value(content=b"hello %d" % index))
        command = Signal(invocation, index, "", note.SerializeToString(), False)
        reply: asyncio.Future[Outcome | PerdureError] = asyncio.get_running_loop().create_future()
        node_client = self._dice.choice(self._node_clients())
        node_client.propose(
            command,
            partition_key_of(invocation),
            partial(_resolve, reply),
            partial(_resolve, reply),
        )
        try:
            async with asyncio.timeout(self._dice.choice((2.0, 8.0))):
                outcome = await reply
        except TimeoutError:
            return
        if not isinstance(outcome, PerdureError):
            self._work.ledger.awakeables[invocation, index] = True


def _resolve(reply: "asyncio.Future[T]", outcome: T) -> None:
    if not reply.done():
        reply.set_result(outcome)
