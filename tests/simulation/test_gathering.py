"""Calls gather on nodes that die again and again, and each input is in exactly one run.

The service runs programs, which are lists of steps. Here their calls gather, so a run gets the
steps of several programs. If an input were in no run or in two, a counter would be wrong.
"""

import json
import random
from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace
from tests.simulation.harness.cluster import simulated_cluster
from tests.simulation.harness.cluster.cluster_clients import _resolve
from tests.simulation.harness.cluster.cluster_faults import PLAIN
from tests.simulation.harness.cluster.gathering_clients import GatheringClients, Runs, check
from tests.simulation.harness.cluster.simulated_cluster import THREE, SimulatedCluster
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.node import simulated_node
from tests.simulation.harness.node.simulated_node import (
    DAY_MS,
    Faults,
    NodeLife,
    Request,
    SimulatedNode,
    _program_of,
)
from tests.simulation.harness.seeds import batches, chosen, repeatable
from tests.simulation.harness.services.registered_service import make_catalogue

from perdure.core.ids import make_invocation_id
from perdure.engine.commands.actions import Outcome
from perdure.engine.tables.coalescing import CoalescingRow
from perdure.node.registry.coalescing import CoalescedCall, CoalescingRule

RULE = CoalescingRule(CoalescingRow(wait_ms=150, count=3, takes_lists=True, by="{input:/0/0}"))


@pytest.fixture(autouse=True)
def gathering_service(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets the calls that handlers make gather, too."""
    catalogue = make_catalogue.__wrapped__()
    catalogue.coalescing_rules = {"Worker/go": RULE}
    for module in (simulated_node, simulated_cluster):
        monkeypatch.setattr(module, "make_catalogue", lambda: catalogue)


def gather(request: Request) -> None:
    """Lets a request join others, if it is for the service that gathers calls."""
    command = request.command
    if command.target.service == "Worker":
        body = json.dumps(_program_of(command)).encode()
        call = CoalescedCall(service="Worker", handler="go", input=body, headers={}, flow=None)
        key, settings = RULE.assign_group(call)
        id = make_invocation_id(key, int.from_bytes(command.id[8:]))
        settings = replace(settings, repeatable_ms=DAY_MS)
        request.command = replace(command, id=id, coalescing=settings)


class GatheringNode(SimulatedNode):
    def __post_init__(self) -> None:
        super().__post_init__()
        self.runs = Runs()
        for _ in range(8):
            self.requests.append(self._draw_request())
        for request in self.requests:
            gather(request)

    def make_life(self, faults: Faults, loop: SimLoop) -> NodeLife:
        return GatheringLife(self, faults, loop)

    def check(self, request: Request) -> None:
        check(self.runs, self, request)


class GatheringLife(NodeLife):
    world: GatheringNode

    def _on_accepted(self, request: Request, reply: Any, outcome: Outcome) -> None:
        found = self.world.runs.note(request, outcome)

        def looked_up(row: Any) -> None:
            if row.result is not None:
                _resolve(reply, row.result)
            else:
                self.host.gateway.wait(found, partial(_resolve, reply))

        self.host.gateway.look_up(found, looked_up)


@pytest.mark.slow
@pytest.mark.parametrize("seeds", batches(chosen(share=4), 5), ids=str)
def test_each_input_is_in_one_run(seeds: range) -> None:
    for seed in seeds:
        with repeatable(seed):
            world = GatheringNode(seed)
            world.run(lives=6)
            assert len({*world.runs.by_request.values()}) < len(world.requests)


class GatheringCluster(SimulatedCluster):
    def __init__(self, loop: SimLoop, seed: int) -> None:
        super().__init__(loop, seed, THREE, PLAIN)
        self.runs = GatheringClients.runs = Runs()
        dice = random.Random(f"gathering {seed}")
        while len(self.work.requests) < 8 + dice.randrange(6):
            self.work.requests.append(self.work._draw_request())
        for request in self.work.requests:
            gather(request)
        self.work.check = partial(check, self.runs, self.work)


@pytest.mark.slow
@pytest.mark.parametrize("seeds", batches(chosen(share=8), 5), ids=str)
def test_each_input_is_in_one_run_of_a_cluster(
    seeds: range, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(simulated_cluster, "ClusterClients", GatheringClients)
    for seed in seeds:
        with repeatable(seed):
            run(seed, lambda loop, seed=seed: GatheringCluster(loop, seed).run())
