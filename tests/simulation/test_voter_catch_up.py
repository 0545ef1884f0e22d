"""A voter that was down during a change of voters or addresses rejoins without an operator."""

import asyncio
from unittest.mock import patch

import pytest
from tests.simulation.harness.environment.disk import PowerLoss
from tests.simulation.harness.environment.loop import OWNER
from tests.simulation.harness.metadata import simulated_voters
from tests.simulation.harness.metadata.simulated_voters import SimulatedVoters, run_seed
from tests.simulation.harness.metadata.voter_machine import SimFolder

from perdure.core import failpoint
from perdure.node.bootstrap.quorum_file import read_quorums

pytestmark = pytest.mark.long

VOTERS = ["n1", "n2", "n3"]


class _World(SimulatedVoters):
    async def begin(self) -> None:
        """Starts all nodes, and makes n1 the only voter."""
        self.seeds = VOTERS
        self.is_calm = True
        self.keeper = self.loop.create_task(self._keep_running())
        await self.until(lambda: len(self._running_nodes()) == len(self.machines))
        await self.move_to(["n1"])

    async def move_to(self, names: list[str]) -> None:
        await asyncio.sleep(3.0)
        first = self.machines["n1"]
        await first.node.start(first.node.name_voters(names))
        await asyncio.sleep(12.0)
        assert {*read_quorums(SimFolder(first, "")).current.members} == {*names}

    def stop(self, name: str, seconds: float) -> None:
        self.machines[name].lose_power()
        self._start_at[name] = self.loop.time() + seconds

    def stop_during_move(self, name: str, seconds: float) -> None:
        """Stops a node once it knows the next quorum, but before it has created its storage."""

        def crash() -> None:
            if OWNER.get().machine.name == name:
                failpoint.disarm_all()
                self.stop(name, seconds)
                raise PowerLoss("during a move")

        failpoint.arm("quorum.stopped", crash)

    def change_addresses(self) -> None:
        for name, machine in self.machines.items():
            self.stop(name, 1.0)
            machine.host = f"new-{name}"

    async def check_voting(self, names: list[str]) -> None:
        """Waits until these nodes follow a leader in the same quorum."""
        await self.until(lambda: {n.machine.name for n in self._running_nodes()} >= {*names})
        await asyncio.sleep(30.0)
        first, *others = (read_quorums(SimFolder(self.machines[name], "")) for name in names)
        assert all(each == first for each in others), self._notes()
        node = self.machines["n1"].node
        members = await node.start(node.registers.member_statuses())
        assert {member.name for member in members if member.has_leader} == {*names}, members


async def starts_late_at_new_address(world: _World) -> None:
    await world.move_to(VOTERS)
    world.change_addresses()
    world.stop("n3", 30.0)
    await world.check_voting(VOTERS)


async def addresses_change_during_move(world: _World) -> None:
    world.stop_during_move("n3", 60.0)
    await world.move_to(VOTERS)
    world.change_addresses()
    await world.check_voting(VOTERS)


async def returns_after_another_move(world: _World) -> None:
    world.stop_during_move("n3", 60.0)
    await world.move_to(VOTERS)
    await world.move_to(["n1", "n2", "n4"])
    await world.until(lambda: len(world._running_nodes()) == len(world.machines))
    await world.move_to(VOTERS)
    await world.check_voting(VOTERS)


async def is_needed_for_a_majority(world: _World) -> None:
    """Without n3 the new quorum can't answer, so n3 can't learn of it from the registers."""
    await world.move_to(["n1", "n2", "n4"])
    begin_move = simulated_voters.begin_move

    def begin_without_n3(*arguments):
        if world.named[-1].members.keys() == {*VOTERS}:  # the first call precedes the port check
            world.stop("n3", 30.0)
        return begin_move(*arguments)

    with patch.object(simulated_voters, "begin_move", begin_without_n3):
        await world.move_to(VOTERS)
    for name in ("n2", "n4"):
        world.stop(name, 1_000.0)
    await world.check_voting(["n1", "n3"])


@pytest.mark.parametrize(
    "script",
    [
        starts_late_at_new_address,
        addresses_change_during_move,
        returns_after_another_move,
        is_needed_for_a_majority,
    ],
)
def test_voter_rejoins(script) -> None:
    class Scripted(_World):
        async def run(self) -> int:
            await self.begin()
            await script(self)
            self.is_over = True
            self.keeper.cancel()
            return 0

    with patch.object(simulated_voters, "SimulatedVoters", Scripted):
        run_seed(1)
