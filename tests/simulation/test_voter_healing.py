"""The cluster moves its metadata off crowded and dead voters, with real Raft members and gossip.

The delays are shortened, because every simulated second costs Raft heartbeats.
"""

import asyncio
from collections.abc import Collection
from unittest.mock import patch

import pytest
from msgspec.structs import replace
from tests.simulation.harness.metadata import simulated_voters
from tests.simulation.harness.metadata.simulated_voters import SimulatedVoters, run_seed
from tests.simulation.harness.metadata.voter_machine import Machine, SimFolder
from tests.simulation.harness.metadata.voter_node import VoterNode

from perdure.cluster.control import voter_moves
from perdure.cluster.control.gossip import Gossiper
from perdure.cluster.protocol import voter_placement
from perdure.cluster.protocol.failure_detector import FailureDetector
from perdure.cluster.transport.fabric import Fabric
from perdure.core.task_supervisor import Supervisor
from perdure.node.bootstrap.quorum_file import read_quorums
from perdure.node.config.model import Config

ZONES = {"n1": "a", "n2": "a", "n3": "b", "n4": "c", "n5": "b"}


class HealingNode(VoterNode):
    """A node that moves the metadata while it is the live node with the lowest id."""

    def on_started(self, fabric: Fabric, supervisor: Supervisor) -> None:
        membership, me = self.membership, self.membership.me
        detector = FailureDetector(me.writer, membership.members())
        gossiper = Gossiper(detector, fabric, self.clock, self.entropy)
        membership.on_nodes(lambda: gossiper.set_members(membership.members()))
        mover = voter_moves.VoterMover(
            membership,
            detector,
            lambda: detector.alive()[:1] == [me.node],
            self.clock,
            self.entropy,
        )
        supervisor.start("gossip", gossiper.run())
        supervisor.start("voters", mover.run())


class HealingVoters(SimulatedVoters):
    """Follows a script instead of injecting random faults."""

    def _config(self, machine: Machine) -> Config:
        config = super()._config(machine)
        return replace(config, cluster=replace(config.cluster, zone=ZONES[machine.name]))

    async def run(self) -> int:
        self.seeds = ["n1", "n2", "n3"]
        self.is_calm = True
        keeper = self.loop.create_task(self._keep_running())
        await self._until_voters_are_in("abc")

        # The only voter of zone b is replaced by the other node there, and follows when it's back.
        await self._stop_until_replaced("n3")
        assert "n5" in self._voters("n3")

        # An operator's choice stays, until the operator hands it back.
        node = self._running_nodes()[0]
        await node.start(node.name_voters(["n1", "n2", "n3"]))
        await asyncio.sleep(10.0)
        assert self._voters("n1") == {"n1", "n2", "n3"}
        await node.start(node.name_voters([], is_auto=True))
        await self._until_voters_are_in("abc")

        # All nodes find the quorum after a power cut, although cluster.members names others.
        for machine in self.machines.values():
            machine.lose_power()
        await self._until_voters_are_in("abc")
        self.is_over = True
        keeper.cancel()
        await self._read_all()
        return len(self.created)

    def _voters(self, asked: str) -> Collection[str]:
        current = read_quorums(SimFolder(self.machines[asked], "")).current
        return set(current.members if current is not None else self.seeds)

    async def _stop_until_replaced(self, name: str) -> None:
        self.machines[name].lose_power()
        deadline = self._start_at[name] = self.loop.time() + 60.0
        while name in self._voters("n1"):
            assert self.loop.time() < deadline
            await asyncio.sleep(0.5)
        self._start_at[name] = 0.0
        await self._until_voters_are_in("abc")

    async def _until_voters_are_in(self, zones: str) -> None:
        deadline = self.loop.time() + 60.0
        while sorted(ZONES[name] for name in self._voters("n1")) != [*zones] or (
            not await self._has_converged()
        ):
            self._check()
            assert self.loop.time() < deadline, self._notes()
            await asyncio.sleep(0.5)


class FirewalledVoters(HealingVoters):
    """The member port of n4, the only node in zone c, is blocked at first."""

    async def run(self) -> int:
        self.seeds = ["n1", "n2", "n3"]
        self.is_calm = True
        self.network.cut("*", self.machines["n4"].member_address)
        keeper = self.loop.create_task(self._keep_running())
        await self._until_voters_are_in("aab")
        await asyncio.sleep(12.0)
        node = self._running_nodes()[0]
        await node.start(node.name_voters(["n1", "n3", "n4"]))
        assert self.happened["operator refused: MembershipRefused"] == 1
        assert self._voters("n1") == {"n1", "n2", "n3"} and await self._has_converged()

        self.network.heal()
        await self._until_voters_are_in("abc")
        self.is_over = True
        keeper.cancel()
        await self._read_all()
        return len(self.created)


@pytest.mark.long
@pytest.mark.parametrize("script", [HealingVoters, FirewalledVoters])
def test_voters_heal_unless_chosen_by_an_operator_or_unreachable(
    script: type[HealingVoters],
) -> None:
    with (
        patch.multiple(simulated_voters, SimulatedVoters=script, VoterNode=HealingNode),
        patch.multiple(
            voter_placement, VOTER_REPAIR_MS=4_000, VOTER_SETTLE_MS=2_000, VOTER_RETRY_MS=8_000
        ),
        patch.object(voter_moves, "VOTER_CHECK_MS", 1_000),
    ):
        assert run_seed(0).acknowledged > 0
