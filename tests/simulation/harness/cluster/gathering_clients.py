"""Simulated clients whose requests may be combined into a single run."""

from functools import partial
from typing import Any

from tests.simulation.harness.cluster.cluster_clients import ClusterClients, _resolve
from tests.simulation.harness.node.simulated_node import Request, SimulatedNode, Violation

from perdure.core.ids import InvocationId
from perdure.engine.commands.actions import Outcome
from perdure.engine.tables.invocations import Success
from perdure.node.routing.leader_requests import invocation_of


class Runs:
    """The runs that have the inputs of requests."""

    def __init__(self) -> None:
        self.by_request: dict[InvocationId, InvocationId] = {}

    def note(self, request: Request, outcome: Outcome) -> InvocationId:
        """Returns the run of a request, which never changes."""
        found = invocation_of(request.command, outcome)
        if self.by_request.setdefault(request.command.id, found) != found:
            raise Violation(f"{request.command.id.hex()} is in two runs")
        request.is_acknowledged = True
        return found


def check(runs: Runs, work: SimulatedNode, request: Request) -> None:
    """Checks that a client has got the result of the run that has its input."""
    assert isinstance(request.result, Success)
    if request.result.value != work.ledger.outputs[runs.by_request[request.command.id]]:
        raise Violation(f"{request.command.id.hex()} has another result than its run")


class GatheringClients(ClusterClients):
    runs: Runs

    def _on_accepted(
        self, node_client: Any, request: Request, _: bool, reply: Any, outcome: Outcome
    ) -> None:
        found = self.runs.note(request, outcome)
        self._monitor.on_acknowledged(found)
        node_client.wait(found, partial(_resolve, reply))
