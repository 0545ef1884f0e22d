"""``perdure nodes replace`` restores a voter, with real Raft members and real startup code.

Requests go to random nodes and are interrupted, and a surviving voter loses power or its network.
"""

import asyncio
from contextlib import suppress
from unittest.mock import patch

import pytest
from msgspec.structs import replace
from tests.simulation.harness.metadata import simulated_voters
from tests.simulation.harness.metadata.simulated_voters import SimulatedVoters, run_seed
from tests.simulation.harness.metadata.voter_machine import Machine, SimFolder
from tests.simulation.harness.metadata.voter_node import VoterNode

from perdure.cluster.control.gossip import Gossiper
from perdure.cluster.control.node_changes import Change, NodeChanges, Progress
from perdure.cluster.protocol.failure_detector import FailureDetector
from perdure.cluster.protocol.membership import StorageState, serve_storage
from perdure.cluster.transport.fabric import Fabric
from perdure.core.errors import MembershipRefused, PerdureError
from perdure.core.task_supervisor import Supervisor
from perdure.node.bootstrap.quorum_file import read_quorums
from perdure.storage.data_directory import read_marker


class ReplacingNode(VoterNode):
    """A node with the parts of the control plane that a replacement needs."""

    def on_started(self, fabric: Fabric, supervisor: Supervisor) -> None:
        membership, me = self.membership, self.membership.me
        detector = FailureDetector(me.writer, membership.members())
        gossiper = Gossiper(detector, fabric, self.clock, self.entropy)
        membership.on_nodes(lambda: gossiper.set_members(membership.members()))
        self.changes = NodeChanges(membership, detector, fabric, self.clock, self.entropy)
        supervisor.start("gossip", gossiper.run())
        supervisor.start("storage", self._offer_storage())

    async def _offer_storage(self) -> None:
        node = self.membership.me.node
        while self.membership.nodes[node].storage is StorageState.PROVISIONING:
            with suppress(PerdureError):
                await self.membership.edit_node(node, serve_storage)


class ReplacingVoters(SimulatedVoters):
    """Three voters, two of which lose their disks one after the other."""

    async def run(self) -> int:
        self.seeds = ["n1", "n2", "n3"]
        self.machines = {name: self.machines[name] for name in self.seeds}
        self.is_calm = True
        keeper = self.loop.create_task(self._keep_running())
        for name in self.dice.sample(self.seeds, 2):
            await self._heal()
            self.is_over = False
            for node in self._running_nodes():
                node.start(node._use(node.registers))  # healing has ended its client
            await self._replace(self.machines[name])
        await self._heal()
        keeper.cancel()
        await self._read_all()
        return len(self.created)

    async def _name_some(self, timeout_s: float) -> None:
        """No operator chooses voters here."""

    async def _replace(self, machine: Machine) -> None:
        machine.lose_power()
        machine.get_disk()
        await asyncio.sleep(3.0)
        assert read_marker(SimFolder(machine, "")) is None, "an empty voter must wait"
        other = self.dice.choice([each for each in self.machines.values() if each is not machine])
        fault = self.dice.choice(("power", "isolate"))
        self.later(self.dice.uniform(0.0, 5.0), lambda: self._inject(fault, other))
        if self.dice.random() < 0.5:
            # The voters can't reach each other at first, although the nodes seem healthy.
            self.network.isolate(machine.member_address)
            self.later(40.0, lambda: self.network.reconnect(machine.member_address))
        change, deadline = Change(name=machine.name, is_removal=False), self.loop.time() + 180.0
        while (progress := await self._request(change)) is None or not progress.is_done:
            self._check()
            assert self.loop.time() < deadline, (progress and progress.plan, self._notes())
            if progress is not None and change.disks is None:
                change = replace(change, disks=progress.disks)
        current = read_quorums(SimFolder(machine, "")).current
        assert current is not None and sorted(current.members) == self.seeds

    async def _request(self, change: Change) -> Progress | None:
        await asyncio.sleep(0.3)
        if not (nodes := self._running_nodes()):
            return None
        node = self.dice.choice(nodes)
        assert isinstance(node, ReplacingNode)
        work = node.start(node.changes.advance(change))
        await asyncio.wait([work], timeout=self.dice.choice((0.005, 0.02, 3.0, 30.0)))
        if not work.cancel() and not work.cancelled():
            # The command continues after a temporary failure, but ends at a refusal.
            assert not isinstance(work.exception(), MembershipRefused), work.exception()
            with suppress(PerdureError):
                return work.result()
        return None


class WrongDisks(ReplacingVoters):
    """A standby starts with an outdated copy of its disk, and then with an empty disk."""

    async def run(self) -> int:
        self.seeds = ["n1"]
        self.machines = {name: self.machines[name] for name in ("n1", "n2")}
        self.is_calm = True
        keeper = self.loop.create_task(self._keep_running())
        machine = self.machines["n2"]
        await asyncio.sleep(15.0)
        outdated = machine.disk.copy()
        machine.lose_power()
        await asyncio.sleep(15.0)
        current, nodes = machine.disk, self._running_nodes()[0].membership.nodes
        before = dict(nodes)
        for disk in (outdated, None):
            machine.lose_power()
            machine.get_disk()
            machine.disk = disk or machine.disk
            await asyncio.sleep(15.0)
            self._check()
            assert nodes == before
        machine.lose_power()
        machine.disk = current
        await self._heal()
        assert [value.may_store for value in nodes.values()] == [True, True]
        keeper.cancel()
        await self._read_all()
        return len(self.created)


@pytest.mark.slow
def test_wrong_disks_change_nothing() -> None:
    with patch.multiple(simulated_voters, SimulatedVoters=WrongDisks, VoterNode=ReplacingNode):
        assert run_seed(0).acknowledged > 0


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_replaced_voters_vote_again(seed: int) -> None:
    with patch.multiple(simulated_voters, SimulatedVoters=ReplacingVoters, VoterNode=ReplacingNode):
        assert run_seed(seed).acknowledged > 0
