"""``perdure cluster recover`` with real Raft members: interrupted, and on both sides of a cut."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from itertools import product
from unittest.mock import patch

import pytest
from tests.simulation.harness.environment.ports import SimEntropy
from tests.simulation.harness.metadata import simulated_voters
from tests.simulation.harness.metadata.simulated_voters import SimulatedVoters, run_seed
from tests.simulation.harness.metadata.voter_machine import Process, SimFolder, root_of
from tests.simulation.harness.metadata.voter_node import VoterNode

from perdure.core import failpoint
from perdure.core.errors import MembershipRefused
from perdure.core.task_supervisor import RestartRequested, Supervisor
from perdure.node.bootstrap.cluster_bootstrap import ClusterBootstrap
from perdure.node.bootstrap.fencing import read_removals
from perdure.node.bootstrap.quorum_file import read_quorums
from perdure.node.bootstrap.quorum_recovery import QuorumRecovery

pytestmark = pytest.mark.long

MAJORITY, MINORITY = ("n1", "n2"), ("n3", "n4", "n5")  # of the voters n1, n2 and n3


class _Recovering(SimulatedVoters):
    """Follows a script instead of injecting random faults."""

    async def begin(self) -> None:
        self.seeds = ["n1", "n2", "n3"]
        self.is_calm = True
        self.keeper = self.loop.create_task(self._keep_running())
        await self.until(lambda: len(self._running_nodes()) == len(self.machines))
        await asyncio.sleep(3.0)

    async def _run_node(self, node: VoterNode) -> None:
        await super()._run_node(node)
        self.failures = [each for each in self.failures if not isinstance(each, RestartRequested)]

    def on_apply(self, quorum: int, index: int, blob: bytes) -> None:
        """Checks nothing: quorums that are restored on different sides can have the same number."""

    def cut(self, side: Sequence[str]) -> None:
        others = [each for name, each in self.machines.items() if name not in side]
        for one, other in product((self.machines[name] for name in side), others):
            for pair in ((one.address, other.address), (one.member_address, other.member_address)):
                self.network.cut(*pair)
                self.network.cut(*reversed(pair))

    async def recover(self, on: str, lost: Sequence[str], timeout_s: float = 300.0) -> bool:
        """Runs the command in a process of its own. Returns False if it was interrupted."""
        process = Process(self.machines[on])
        task = process.start(self._command(process, lost))
        await asyncio.wait([task], timeout=timeout_s)
        process.end(has_power=True)
        return task.done() and task.result()

    async def _command(self, process: Process, lost: Sequence[str]) -> bool:
        machine, entropy = process.machine, SimEntropy(self.draw_dice())
        config, disk = self._config(machine), SimFolder(machine, "")
        guest = ClusterBootstrap(
            config, disk, root_of(machine), self.clock, entropy, Supervisor()
        ).make_guest_fabric()
        recovery = QuorumRecovery(guest, dict(config.cluster.members), self.clock, entropy)
        if (plan := await recovery.plan(machine.name, machine.address, lost)) is not None:
            await recovery.switch(plan, "root", self.note)
        return True

    def is_serving(self, names: Sequence[str]) -> bool:
        """True if these nodes are running with one restored quorum."""
        running = {node.machine.name for node in self._running_nodes()}
        first, *others = (read_quorums(SimFolder(self.machines[name], "")) for name in names)
        return running >= {*names} and first.restored_at_ms > 0 and all(map(first.__eq__, others))

    def is_fenced(self, name: str) -> bool:
        known = read_removals(SimFolder(self.machines[name], ""))
        return known.node in known.removed and self.machines[name].node is None

    async def check_only(self, serving: Sequence[str], created: dict[str, bytes]) -> None:
        """Heals the network. The other nodes must stop, and these must have ``created``."""
        self.network.heal()
        for name in sorted(self.machines.keys() - {*serving}):
            await self.until(lambda name=name: self.is_fenced(name))
        await self.until(lambda: self.is_serving(serving))
        for node in self._running_nodes():
            assert node.machine.name in serving
            found = await self._read(node)
            assert {key: found[key].value for key in created} == created
        self.is_over = True
        self.keeper.cancel()


def _play(seed: int, script: Callable[[_Recovering], Awaitable[None]]) -> None:
    class Scripted(_Recovering):
        async def run(self) -> int:
            await self.begin()
            await script(self)
            return 0

    with patch.object(simulated_voters, "SimulatedVoters", Scripted):
        run_seed(seed)


@pytest.mark.parametrize("seed", range(3))
def test_interrupted_recovery_is_repeated_and_fences_the_old_majority(seed: int) -> None:
    async def script(world: _Recovering) -> None:
        dice, created = world.dice, dict(world.created)
        await asyncio.sleep(2.0)  # until the surviving voter has these registers too
        world.cut(MAJORITY)
        failpoint.arm("recovery.stored", world.at_failpoint)
        world.is_calm = False
        for _ in range(4):
            try:
                await world.recover(dice.choice(MINORITY), MAJORITY, 6 + dice.random() * 12)
            except MembershipRefused:
                world.note("refused")
            if dice.random() < 0.5:
                world.machines[dice.choice(MINORITY)].lose_power()
        world.is_calm = True
        await asyncio.sleep(16.0)  # the longest pause before a restart
        assert await world.recover(dice.choice(MINORITY), MAJORITY)
        await world.until(lambda: world.is_serving(MINORITY))
        await world.check_only(MINORITY, created)

    _play(seed, script)


@pytest.mark.parametrize("first", [0, 1])
def test_recovery_on_both_sides_stops_the_later_one_on_first_contact(first: int) -> None:
    async def script(world: _Recovering) -> None:
        sides = [("n1", "n4"), ("n2", "n5")]
        for name in ("n1", "n2", "n3"):  # three parts, none of which has a majority
            world.cut(next((side for side in sides if name in side), (name,)))
        for side in (sides[first], sides[1 - first]):
            assert await world.recover(side[1], [n for n in world.machines if n not in side])
            await world.until(lambda side=side: world.is_serving(side))
        await world.check_only(sides[first], {})

    _play(first, script)


def test_recovery_refuses_unless_exactly_the_silent_nodes_are_named() -> None:
    async def script(world: _Recovering) -> None:
        before = world._notes()
        with pytest.raises(MembershipRefused, match="'n1' is not dead"):
            await world.recover("n3", MAJORITY)
        world.cut((*MAJORITY, "n5"))
        with pytest.raises(MembershipRefused, match="n5 must take part"):
            await world.recover("n3", MAJORITY)
        world.network.heal()
        for name in MAJORITY:  # n3 reaches them only through n4 and n5
            world.network.cut("n3:5122", f"{name}:5122")
        with pytest.raises(MembershipRefused, match=r"n[345] reports: node 'n1' is not dead"):
            await world.recover("n3", MAJORITY)
        assert world._notes() == before
        world.keeper.cancel()

    _play(0, script)
