"""The protocol of ``perdure cluster split``, with nodes that crash, freeze and get cut off.

A node's data is just its number of partitions. Whatever happens, all nodes that run agree with the
metadata on that number, none accepts calls between the final set and the outcome, and the split
ends as done or cancelled.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

import msgspec
import pytest
from tests.cluster.flaky_registers import FlakyRegisters
from tests.simulation.harness.environment.loop import SimLoop, run

from perdure.cluster.metadata.register_store import CasOutcome, Versioned
from perdure.cluster.protocol.membership import CLUSTER_KEY, ClusterMeta, NodeMeta
from perdure.core.errors import MembershipRefused, MetadataUnavailable, SnapshotDamaged
from perdure.node.snapshots.formats.saved_registers import SPLIT_KEY
from perdure.node.snapshots.formats.snapshot_format import Retained, SetMember, SnapshotSet
from perdure.node.split import split_state
from perdure.node.split.split_protocol import Progress, SplitParticipant
from perdure.node.split.split_state import Phase, SplitState, stage_of

_OLD, _NEW = 2, 4
_NAMES = ("n1", "n2", "n3")
_PROPOSED = SplitState(id="a", partitions=_NEW, coordinator="n1", timeout_ms=10_000)
_RUNNING = b"a running partition"


def _set_of(count: int) -> SnapshotSet:
    members = tuple(SetMember(each, Retained("", 9, 1, 0, 0, "")) for each in range(count))
    return SnapshotSet(
        fingerprint="", id="", cluster="", created_ms=0, software="", members=members, registry=b""
    )


class World:
    def __init__(self, seed: int) -> None:
        self.dice = random.Random(seed)
        self.registers = FlakyRegisters(random.Random(seed))
        self.generation = _OLD
        self.has_final_set = False
        self.put(CLUSTER_KEY, msgspec.msgpack.encode(ClusterMeta(1, "sim", "", _OLD)))
        for number, name in enumerate(_NAMES):
            self.put(f"nodes/{number}", msgspec.msgpack.encode(NodeMeta(name, 1, 1, "")))
        self.nodes = [Node(self, name) for name in _NAMES]

    def put(self, key: str, value: bytes) -> None:
        known = self.registers.values.get(key)
        self.registers.values[key] = Versioned(known.version + 1 if known else 1, value)

    def state(self) -> SplitState:
        return msgspec.msgpack.decode(self.registers.values[SPLIT_KEY].value, type=SplitState)

    def count(self) -> int:
        stored = self.registers.values[CLUSTER_KEY].value
        return msgspec.msgpack.decode(stored, type=ClusterMeta).partition_count

    def check(self) -> None:
        for node in self.nodes:
            if node.mode is not None:
                assert node.count == self.count() == self.generation
            if self.has_final_set and stage_of(self.state()):
                assert node.mode != "writable"
        if any(node.mode and node.count == _NEW for node in self.nodes):
            assert self.registers.values["p/0"].value == _RUNNING


class Node:
    """A machine, its link to the metadata, and its ``SplitSteps``."""

    def __init__(self, world: World, name: str) -> None:
        self.world, self.name = world, name
        self.count, self.staged = _OLD, ""
        self.mode: str | None = None
        self.is_cut_off = False
        self.frozen_until = 0.0
        self.task = asyncio.create_task(self._live())

    async def _live(self) -> None:
        try:
            while True:
                await asyncio.sleep(self.world.dice.random())
                participant = SplitParticipant(self.name, self, self)
                await participant.before_joining(lambda _: None)
                self.mode = "read-only" if participant.is_paused else "writable"
                self.world.put("p/0", _RUNNING)
                await participant.run(self._take_set)
                self.mode = None
        finally:
            self.mode = None

    async def crash(self, down_s: float) -> None:
        self.task.cancel()
        with suppress(asyncio.CancelledError):
            await self.task
        await asyncio.sleep(down_s)
        self.task = asyncio.create_task(self._live())

    async def _pause(self, seconds_max: float) -> None:
        await asyncio.sleep(self.world.dice.random() * seconds_max)
        await asyncio.sleep(max(self.frozen_until - asyncio.get_running_loop().time(), 0))

    async def _reach(self) -> FlakyRegisters:
        await self._pause(0.2)
        if self.is_cut_off:
            raise MetadataUnavailable("cut off")
        return self.world.registers

    async def get(self, key: str) -> Versioned | None:
        return await (await self._reach()).get(key)

    async def scan(self, prefix: str) -> dict[str, Versioned]:
        return await (await self._reach()).scan(prefix)

    async def cas(self, key: str, expected: int | None, value: bytes) -> CasOutcome:
        return await (await self._reach()).cas(key, expected, value)

    def watch(self, prefix: str, on_change: Callable[[str], None]) -> Callable[[], None]:
        return self.world.registers.watch(prefix, on_change)

    async def _take_set(self) -> SnapshotSet:
        self.world.has_final_set = True
        return _set_of(_OLD)

    async def split(self, final: SnapshotSet, partitions: int, progress: Progress) -> SnapshotSet:
        await self._pause(15)  # may be longer than the timeout
        return _set_of(partitions)

    async def stage(self, id: str, document: SnapshotSet, progress: Progress) -> None:
        await self._pause(1)
        self.staged = id

    async def verify(self, document: SnapshotSet, progress: Progress) -> None:
        await self._pause(2)
        if self.world.dice.random() < 0.1:
            raise SnapshotDamaged("a chunk is missing")

    async def start_generation(self, document: SnapshotSet) -> None:
        await self._pause(1)
        self.world.generation = len(document.members)

    def settle(self, committed_id: str) -> None:
        if self.staged and self.staged == committed_id:
            self.count = _NEW
        self.staged = ""


async def _disturb(node: Node) -> None:
    dice = node.world.dice
    for _ in range(2):
        await asyncio.sleep(dice.random() * 20)
        seconds = dice.choice((0, 1, 3, 3, 20))
        match dice.randrange(3):
            case 0:
                await node.crash(seconds)
            case 1:
                node.frozen_until = asyncio.get_running_loop().time() + seconds
            case _:
                node.is_cut_off = True
                await asyncio.sleep(seconds)
                node.is_cut_off = False


@pytest.mark.long
def test_split_ends_consistently_despite_faults() -> None:
    outcomes = Counter[Phase]()

    async def main(loop: SimLoop, seed: int) -> None:
        world = World(seed)
        await asyncio.sleep(2)
        world.put(SPLIT_KEY, msgspec.msgpack.encode(_PROPOSED))
        faults = asyncio.gather(*map(_disturb, world.nodes))
        while (
            not faults.done()
            or stage_of(world.state())
            or not all(node.mode == "writable" for node in world.nodes)
        ):
            assert loop.time() < 3600, (seed, world.state())
            world.check()
            await asyncio.sleep(0.05)
        world.check()
        await faults
        outcomes[phase := world.state().phase] += 1
        assert world.count() == (_NEW if phase is Phase.DONE else _OLD)
        for node in world.nodes:
            node.task.cancel()
        await asyncio.wait([node.task for node in world.nodes])

    for seed in range(100):
        run(seed, lambda loop, seed=seed: main(loop, seed))
    assert min(outcomes[Phase.DONE], outcomes[Phase.CANCELLED]) > 10


def test_only_one_split_runs_at_a_time() -> None:
    other = msgspec.structs.replace(_PROPOSED, id="b", partitions=2 * _NEW)
    assert split_state.begin(_PROPOSED, msgspec.structs.replace(_PROPOSED, id="b")) is None
    with pytest.raises(MembershipRefused, match="in progress"):
        split_state.begin(_PROPOSED, other)
    following = split_state.begin(split_state.finish(split_state.commit(_PROPOSED)), other)
    assert following is not None and following.committed_id == "a"


def test_committed_split_cannot_be_cancelled() -> None:
    assert split_state.cancel(split_state.commit(_PROPOSED), "too late") is None


def test_crash_loop_of_the_coordinator_cancels_the_split() -> None:
    state: SplitState | None = _PROPOSED
    for _ in range(split_state.COORDINATOR_STARTS_MAX + 1):
        assert state is not None and state.phase is Phase.PAUSING
        state = split_state.mark_ready(state, "n1")
    assert state is not None and state.phase is Phase.CANCELLED
