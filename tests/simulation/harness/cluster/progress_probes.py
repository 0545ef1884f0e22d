"""Calls that must complete on time, through whichever nodes claim to be ready.

A client that gives up on a silent node and tries the next would hide the node's failure. Like a
load balancer, a probe stays with its node until it has a result or the node fails readiness.
"""

import asyncio
import json
import random
from itertools import count

from tests.simulation.harness.cluster.cluster_machine import ClusterLife, NodeClient
from tests.simulation.harness.cluster.simulated_cluster import NoProgress, SimulatedCluster
from tests.simulation.harness.node.simulated_node import DAY_MS, PARTITIONS, Request

from perdure.core.errors import PerdureError
from perdure.core.hashing import key_partition_key
from perdure.core.ids import make_invocation_id, partition_key_of, partition_of
from perdure.engine.commands.actions import Existing, Outcome
from perdure.engine.commands.commands import Invoke
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.tables.invocations import HandlerKind, Result, Source, SourceKind, Target

_READINESS_SECONDS = 0.1


def is_ready(life: ClusterLife) -> bool:
    """Returns whether a process that has caught up with its cluster passes its readiness check."""
    is_stopping = life.machine.life is not life
    return life.is_up and not is_stopping and not life.host.plane.contact.is_cut_off


class Probes:
    """Sends calls whose handlers call another partition, and measures how long they take.

    With ``sleep_ms``, each handler sleeps first, so that the call also needs a timer.
    """

    def __init__(self, world: SimulatedCluster, dice: random.Random, sleep_ms: int = 0) -> None:
        self._prelude = [["sleep", sleep_ms]] if sleep_ms else []
        self.longest_seconds = 0.0
        # Calls whose nodes failed readiness before responding. They may have been accepted.
        self.abandoned: list[Request] = []
        self._world = world
        self._dice = dice
        self._keys = (f"probe-{number}" for number in count())

    async def call(self, life: ClusterLife, partition: int, deadline: float) -> None:
        """Sends one call to a partition through a node.

        Raises:
            NoProgress: The node is still ready, but the call has failed or missed the deadline.
        """
        loop = self._world.loop
        started = loop.time()
        callee = (partition + self._dice.randrange(1, PARTITIONS)) % PARTITIONS
        request = self._make_request(partition, callee)
        self._world.work.requests.append(request)
        response = self._send(NodeClient(life), request)
        while not response.done() and is_ready(life) and loop.time() < deadline:
            timeout = min(_READINESS_SECONDS, deadline - loop.time() + 1e-6)
            await asyncio.wait((response,), timeout=timeout)
        seconds = loop.time() - started
        self.longest_seconds = max(self.longest_seconds, seconds)
        outcome = response.result() if response.done() else None
        if outcome is not None and not isinstance(outcome, PerdureError):
            request.finish(outcome)
            self._world.happened["probe completed"] += 1
        elif not is_ready(life):
            self.abandoned.append(request)
            self._world.happened["probe abandoned"] += 1
        else:
            raise NoProgress(
                f"{life.machine.name} is ready, but a call at {started:.1f} s to partitions "
                f"{partition} and {callee} got {outcome or 'no result'} after {seconds:.1f} s"
            )

    def _send(self, node: NodeClient, request: Request) -> "asyncio.Future[Result | PerdureError]":
        response: asyncio.Future[Result | PerdureError] = self._world.loop.create_future()
        command = request.command

        def on_accepted(outcome: Outcome) -> None:
            request.is_acknowledged = True
            self._world.monitor.on_acknowledged(command.id)
            if isinstance(outcome, Existing) and outcome.result is not None:
                response.set_result(outcome.result)
            else:
                node.wait(command.id, response.set_result)

        partition_key = partition_key_of(command.id)
        node.propose(command, partition_key, on_accepted, response.set_result, is_awaited=True)
        return response

    def _make_request(self, partition: int, callee: int) -> Request:
        partition_key = key_partition_key(self._next_key(partition))
        program = [*self._prelude, ["flow", self._next_key(callee)]]
        command = Invoke(
            id=make_invocation_id(partition_key, self._dice.getrandbits(128)),
            target=Target("Worker", "go", None, HandlerKind.SERVICE),
            source=Source(SourceKind.INGRESS),
            sink=None,
            execute_at_ms=0,
            idempotency_key=None,
            completion_retention_ms=DAY_MS,
            journal_retention_ms=0,
            input=input_entry([], json.dumps(program).encode()),
        )
        return Request(command)

    def _next_key(self, partition: int) -> str:
        return next(
            key
            for key in self._keys
            if partition_of(key_partition_key(key), PARTITIONS) == partition
        )
