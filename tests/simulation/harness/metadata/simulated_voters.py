"""Simulates a cluster that moves its metadata between nodes, while machines fail and clients write.

Five machines form a cluster as in production, either new or around a promoted single node. At first
one, three or all of them store the metadata. An operator keeps choosing others. Meanwhile processes
are killed, also in the middle of a move, members are killed alone, power is lost, hosts are cut
off, and disks are lost. Each quorum that may still be needed keeps the disks of a majority.

Checks: registers are linearizable, and acknowledged writes last. Members of a quorum apply the same
entries, and a term has one leader. When all faults have ended, all nodes use the same quorum.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from contextvars import copy_context
from unittest.mock import patch

from msgspec.structs import replace
from tests.simulation.harness.environment.disk import PowerLoss
from tests.simulation.harness.environment.loop import OWNER, SimLoop, run
from tests.simulation.harness.environment.network import NetworkFaults, SimNetwork
from tests.simulation.harness.environment.ports import SimClock, SimEntropy
from tests.simulation.harness.metadata.registers import Found, Operation, Wrote, find_violation
from tests.simulation.harness.metadata.voter_machine import (
    Machine,
    SimFolder,
    simulated_environment,
)
from tests.simulation.harness.metadata.voter_node import KEYS, VoterNode, WatchedMember

from perdure.admin.api.cluster import voters
from perdure.cluster.control.membership import decode_nodes, join, provision
from perdure.cluster.metadata.file_store import FileMetadata
from perdure.cluster.metadata.raft import member_process
from perdure.cluster.metadata.raft.client import RaftMetadata
from perdure.cluster.metadata.raft.configuration import (
    FIRST,
    QUORUM_KEY,
    Quorum,
    Quorums,
    begin_move,
    decode_quorums,
)
from perdure.cluster.metadata.raft.member_storage import draw_storages
from perdure.cluster.metadata.register_store import Versioned
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import (
    CLUSTER_FORMAT_VERSION,
    NODES_PREFIX,
    Addresses,
    ClusterMeta,
    MemberState,
    NodeMeta,
    NodeRole,
)
from perdure.cluster.protocol.node_start import NodeProfile
from perdure.core import failpoint
from perdure.core.errors import PerdureError
from perdure.node.bootstrap.promotion import PromotionPlan, SingleNodeData, write_plan
from perdure.node.bootstrap.quorum_file import read_quorums
from perdure.node.config.model import Config
from perdure.node.config.values import Address
from perdure.storage.data_directory import read_marker

FAILPOINTS = ("quorum.stopped", "quorum.stored", "quorum.noted", "formation.given")
FAULTS_S = 30.0
HEAL_S = 150.0


class Violation(Exception):
    """A guarantee was broken, or the cluster doesn't recover."""


class SimulatedVoters:
    """The machines and clients of one seed."""

    def __init__(self, loop: SimLoop, seed: int) -> None:
        self.loop = loop
        self.context = copy_context()
        self.dice = random.Random(seed)
        self.clock = SimClock(loop)
        self.network = SimNetwork(self.draw_dice())
        self.machines = {name: Machine(self, name) for name in ("n1", "n2", "n3", "n4", "n5")}
        self.seeds = [*self.machines][: self.dice.choice((1, 3, 3, 5))]
        self.named: list[Quorum] = []  # all quorums that were chosen so far
        self.lost: set[str] = set()  # machines that lost their first disk
        self.history: list[Operation] = []
        self.created: dict[str, bytes] = {}
        self.happened = Counter[str]()
        self.failures: list[BaseException] = []
        self.is_over = False
        self.is_calm = False
        self.acknowledged = 0
        self._leaders: dict[tuple[int, int], int] = {}
        self._entries: dict[tuple[int, int], bytes] = {}
        self._start_at = {name: self.dice.random() * 3 for name in self.machines}

    # --- For processes --------------------------------------------------------------------------

    def draw_dice(self) -> random.Random:
        return random.Random(self.dice.getrandbits(64))

    def later(self, delay_s: float, action: Callable[[], None]) -> None:
        self.loop.call_later(delay_s, action, context=self.context.copy())

    def note(self, what: str) -> None:
        self.happened[what] += 1

    def on_member_failed(self, machine: Machine, failure: BaseException) -> None:
        self.note(f"member failed: {type(failure).__name__}")
        if not isinstance(failure, PerdureError):
            self.failures.append(failure)

    def on_leader(self, quorum: int, term: int, node: int) -> None:
        if self._leaders.setdefault((quorum, term), node) != node:
            raise Violation(f"quorum {quorum} has two leaders in term {term}")

    def on_apply(self, quorum: int, index: int, blob: bytes) -> None:
        if self._entries.setdefault((quorum, index), blob) != blob:
            raise Violation(f"members of quorum {quorum} apply different entries at {index}")

    async def create(self, registers: RaftMetadata) -> None:
        """Creates a new register, which must last if its creation was acknowledged."""
        key, value = f"made/{self.dice.getrandbits(60)}", b"%d" % len(self.history)
        if not isinstance(await registers.cas(key, None, value), Versioned):
            return
        self.created[key] = value

    # --- Running --------------------------------------------------------------------------------

    async def run(self) -> int:
        """Runs the cluster with faults, heals it and checks. Returns the number of acknowledged
        writes."""
        if self.dice.random() < 0.3:
            await self._promote(self.machines["n1"])
        keeper = self.loop.create_task(self._keep_running())
        keeper.add_done_callback(self._on_done)
        troubles = [
            self.loop.create_task(work) for work in (self._operate(), self._inject_faults())
        ]
        await asyncio.sleep(FAULTS_S)
        for task in troubles:
            task.add_done_callback(self._on_done)
            task.cancel()
        await asyncio.gather(*troubles, return_exceptions=True)
        self.is_calm = True
        self.network.heal()
        self.network.faults = NetworkFaults()
        for machine in self.machines.values():
            machine.disk.power_loss_at = None
        await self._heal()
        keeper.cancel()
        await self._read_all()
        if (violation := find_violation(self.history)) is not None:
            raise Violation(violation)
        return len(self.created) + sum(isinstance(at.response, Wrote) for at in self.history)

    async def _keep_running(self) -> None:
        """Restarts nodes that have ended, after a random delay."""
        while True:
            self._check()
            for name, machine in self.machines.items():
                if machine.node is None and self.loop.time() >= self._start_at[name]:
                    node = machine.node = VoterNode(machine, self._config(machine))
                    node.start(self._run_node(node))
                if machine.node is not None:
                    pause = 0.5 if self.is_calm else self.dice.choice((0.1, 1.0, 5.0, 15.0))
                    self._start_at[name] = self.loop.time() + pause
            await asyncio.sleep(0.2)

    async def until(self, condition: Callable[[], bool]) -> None:
        deadline = self.loop.time() + 120.0
        while not condition():
            self._check()
            assert self.loop.time() < deadline, self._notes()
            await asyncio.sleep(0.2)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (failure := task.exception()) is not None:
            self.failures.append(failure)

    async def _run_node(self, node: VoterNode) -> None:
        try:
            await node.run()
        except PerdureError as refusal:
            self.note(f"node refused: {type(refusal).__name__}")
        except Exception as failure:
            self.failures.append(failure)
        self.later(0.0, lambda: self._clean_up(node))

    def _clean_up(self, node: VoterNode) -> None:
        if node.machine.node is node:
            node.machine.kill_node()

    def _config(self, machine: Machine) -> Config:
        config = Config()
        members = tuple((name, self.machines[name].address) for name in self.seeds)
        cluster = replace(
            config.cluster, members=members, bind_address=Address(machine.host, 5122), insecure=True
        )
        return replace(config, node_name=machine.name, cluster_name="sim", cluster=cluster)

    async def _promote(self, machine: Machine) -> None:
        """Prepares the machine as a former single node that is being promoted to a cluster."""
        self.note("promoted")
        disk, entropy = SimFolder(machine, ""), SimEntropy(self.draw_dice())
        registers = FileMetadata(disk)
        fingerprint = f"{entropy.bits(128):032x}"
        cluster = ClusterMeta(CLUSTER_FORMAT_VERSION, "sim", fingerprint, partition_count=1)
        await provision(registers, cluster)
        profile = NodeProfile(
            name=machine.name,
            addresses=Addresses(),
            zone="",
            roles=tuple(NodeRole),
            software="sim",
            incarnation=entropy.bits(60),
            new_disk_uuid=f"{entropy.bits(128):032x}",
        )
        await join(registers, disk, "sim", profile, _is_never_running, entropy)
        await registers.cas("made/before", None, b"it was a single node")
        self.created["made/before"] = b"it was a single node"
        storages = draw_storages(range(1, len(self.seeds) + 1), entropy)
        write_plan(disk, PromotionPlan(fingerprint, storages, SingleNodeData({}, 1, 1)))

    # --- What happens to it ---------------------------------------------------------------------

    def _running_nodes(self) -> list[VoterNode]:
        nodes = [machine.node for machine in self.machines.values()]
        return [node for node in nodes if isinstance(node, VoterNode) and node.registers]

    async def _operate(self) -> None:
        while True:
            await asyncio.sleep(self.dice.choice((0.5, 2.0, 5.0)))
            await self._name_some(self.dice.choice((0.1, 3.0, 25.0)))

    async def _name_some(self, timeout_s: float) -> None:
        up = self._running_nodes()
        names = [node.machine.name for node in up]
        count = self.dice.choice([count for count in (1, 3, 3, 5) if count <= len(names)] or [0])
        if count:
            node = self.dice.choice(up)
            work = node.start(node.name_voters(self.dice.sample(names, count)))
            await asyncio.wait([work], timeout=timeout_s)
            self.note("named")

    async def _inject_faults(self) -> None:
        pause_s = self.dice.choice((1.0, 3.0, 10.0))
        kinds = self.dice.sample(("kill", "power", "step", "member", "isolate", "cut", "slow"), 3)
        while True:
            await asyncio.sleep(self.dice.random() * 2 * pause_s)
            machine = self.machines[self.dice.choice([*self.machines])]
            what = "lose" if self.dice.random() < 0.1 else self.dice.choice(kinds)
            self.note(what)
            self._inject(what, machine)

    def _inject(self, what: str, machine: Machine) -> None:
        match what:
            case "kill":
                machine.kill_node()
            case "power":
                machine.lose_power()
            case "step":
                machine.disk.power_loss_at = machine.disk.steps + self.dice.randint(1, 60)
            case "member":
                machine.kill_members()
            case "lose" if self._may_lose_disk(machine):
                machine.lose_power()
                machine.get_disk()
                self.lost.add(machine.name)
            case "isolate":
                self.network.isolate(machine.address)
                self.network.isolate(machine.member_address)
                self._reconnect_later(machine)
            case "cut":
                other = self.machines[self.dice.choice([*self.machines])]
                self.network.cut(machine.member_address, other.member_address)
                self._reconnect_later(machine)
            case _:
                self.network.faults.latency_max = self.dice.choice((0.002, 0.05, 0.3))

    def _reconnect_later(self, machine: Machine) -> None:
        def reconnect() -> None:
            self.network.reconnect(machine.address)
            self.network.reconnect(machine.member_address)

        self.later(self.dice.choice((0.3, 2.0, 10.0)), reconnect)

    def _may_lose_disk(self, machine: Machine) -> bool:
        """True if the cluster can survive the loss of this disk.

        Every quorum that may be needed must keep a majority. Every node must be able to find one
        that knows the newest quorum.
        """
        if not self._running_nodes() or [machine.name] == self.seeds:
            return False  # the cluster may not exist yet, and this node could then form another one
        others = {name: at for name, at in self.machines.items() if at is not machine}
        notes = {name: read_quorums(SimFolder(at, "")) for name, at in others.items()}
        number = max(note.number for note in notes.values())
        if number == FIRST and 2 * len({*self.seeds} - self.lost - {machine.name}) <= len(
            self.seeds
        ):
            return False
        for quorum in self.named:
            kept = sum(
                _disk_of(others[name]) == quorum.disks[place]
                for place, name in enumerate(quorum.members, start=1)
                if name in others
            )
            if quorum.number >= number and 2 * kept <= len(quorum.members):
                return False
        informed = {name for name, note in notes.items() if note.number == number}
        for _ in others:
            informed |= {name for name in others if informed & self._known_to(notes.get(name))}
        return bool(informed & {*self.seeds}) and len(informed) == len(others)

    def _known_to(self, note: Quorums | None) -> set[str]:
        """Returns the names of the machines that a node with this note asks for the newest
        quorum."""
        known = note or Quorums()
        quorums = [quorum for quorum in (known.current, known.following) if quorum is not None]
        return {*self.seeds}.union(*(quorum.members for quorum in quorums))

    def at_failpoint(self) -> None:
        """Called at each failpoint; sometimes the machine loses its power there."""
        if not self.is_calm and self.dice.random() < 0.15:
            self.note("died at a step")
            OWNER.get().machine.lose_power()
            raise PowerLoss("at a step")

    # --- The end --------------------------------------------------------------------------------

    def _check(self) -> None:
        if self.failures:
            raise self.failures[0]
        if self.loop.failures:
            raise self.loop.failures[0]

    async def _heal(self) -> None:
        """Waits until all nodes use the same quorum. Voters without storage are replaced."""
        began = named_at = self.loop.time()
        while not await self._has_converged():
            now = self.loop.time()
            self._check()
            if now - began > HEAL_S:
                raise Violation(f"not settled after {HEAL_S} s: {self._notes()}")
            if now - named_at > 20.0:
                named_at = now
                await self._name_some(15.0)
            await asyncio.sleep(0.5)
        self.is_over = True
        await asyncio.sleep(2.0)  # lets clients finish their operations

    def _notes(self) -> dict[str, object]:
        return {
            name: (machine.node is not None, read_quorums(SimFolder(machine, "")))
            for name, machine in self.machines.items()
        }

    async def _has_converged(self) -> bool:
        up = self._running_nodes()
        notes = [read_quorums(SimFolder(machine, "")) for machine in self.machines.values()]
        if len(up) < len(self.machines) or any(note != notes[0] for note in notes):
            return False
        if notes[0].following is not None:
            return False
        current = notes[0].current
        voting = set(current.members) if current is not None else set(self.seeds)
        try:
            async with asyncio.timeout(5.0):
                found = await self._read(up[0])
        except (PerdureError, TimeoutError):
            return False
        nodes = decode_nodes({key: at for key, at in found.items() if key.startswith(NODES_PREFIX)})
        voters_named = {node.name for node in nodes.values() if node.metadata is MemberState.VOTER}
        known = decode_quorums(found[QUORUM_KEY].value) if QUORUM_KEY in found else Quorums()
        return voters_named == voting and known == notes[0]

    async def _read(self, node: VoterNode) -> dict[str, Versioned]:
        assert node.registers is not None
        found: dict[str, Versioned] = await node.start(node.registers.scan(""))
        return found

    async def _read_all(self) -> None:
        for node in self._running_nodes():
            called_at = self.loop.time()
            found = await self._read(node)
            for key, value in self.created.items():
                if key not in found or found[key].value != value:
                    raise Violation(f"{key} was acknowledged, and is lost at {node.machine.name}")
            for key in KEYS:
                at = found.get(key)
                response = Found((at.version, at.value) if at is not None else None)
                self.history.append(
                    Operation(key, called_at, responded_at=self.loop.time(), response=response)
                )


def _disk_of(machine: Machine) -> str | None:
    marker = read_marker(SimFolder(machine, ""))
    return marker.storage_uuid if marker is not None else None


async def _is_never_running(node: NodeId, value: NodeMeta) -> bool:
    return False


def run_seed(seed: int) -> SimulatedVoters:
    """Runs one seed and returns the simulation in its final state."""
    worlds: list[SimulatedVoters] = []

    async def main(loop: SimLoop) -> None:
        world = SimulatedVoters(loop, seed)
        worlds.append(world)

        def begin(known: Quorums | None, cluster: Quorum) -> Quorums | None:
            begun = begin_move(known, cluster)
            if begun is not None:
                assert begun.following is not None
                world.named.append(begun.following)
            return begun

        for name in FAILPOINTS:
            failpoint.arm(name, world.at_failpoint)
        with patch.object(voters, "begin_move", begin):
            world.acknowledged = await world.run()

    with simulated_environment(), patch.object(member_process, "RaftMember", WatchedMember):
        try:
            run(seed, main)
        finally:
            failpoint.disarm_all()
    return worlds[0]
