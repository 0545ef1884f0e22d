"""Partitions that call each other lose their last records. All calls between them still
complete."""

import asyncio
import random
from contextlib import suppress
from functools import partial

import msgspec
import pytest
from tests.simulation.harness.cluster.cluster_machine import Machine
from tests.simulation.harness.cluster.simulated_data_loss import SimulatedDataLoss
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.node.simulated_node import KEYS, PARTITIONS
from tests.simulation.harness.services.service import Program

from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.segment_chain import LeaderPolicy, PartitionMeta
from perdure.core.hashing import key_partition_key
from perdure.core.ids import InvocationId, make_invocation_id, partition_of
from perdure.engine.commands.actions import Accepted, Existing
from perdure.engine.tables.invocations import HandlerKind, Result, Status, Target
from perdure.node.partition.gateway import find_invocation
from perdure.node.partition.processor import Processor
from perdure.node.snapshots.sets.consistent_cut import check_cut, read_counters

GO = Target("Worker", "go", None, HandlerKind.SERVICE)
KEY_OF = {int(partition_of(key_partition_key(key), PARTITIONS)): key for key in KEYS}


def leading(world: SimulatedDataLoss, partition: int) -> Processor | None:
    """Returns the partition's processor on the node that leads it."""
    parts = [life.host.partitions[partition] for life in world.lives()]
    return next((part.processor for part in parts if part.leader.is_leading), None)


def result_of(world: SimulatedDataLoss, invocation: InvocationId, partition: int) -> Result | None:
    processor = leading(world, partition)
    found = find_invocation(processor.store, invocation) if processor is not None else None
    return found.result if found is not None else None


async def invoke(
    world: SimulatedDataLoss, partition: int, number: int, program: Program
) -> InvocationId:
    """Starts an invocation in the partition, repeatedly until it is accepted."""
    key = ((1 << 64) // PARTITIONS) * partition + 7
    for _ in range(100):
        with suppress(TimeoutError):  # the node is dead
            async with asyncio.timeout(5):
                outcome = await world.propose(world.lives()[0], key, number, GO, program)
            if isinstance(outcome, Accepted | Existing):
                return make_invocation_id(key, number)
        await asyncio.sleep(0.3)
    raise AssertionError(f"{number} is never accepted in partition {partition}")


async def call_and_wait(world: SimulatedDataLoss, partition: int, number: int, key: str) -> None:
    call = await invoke(world, partition, number, [["add", key]])
    await world.eventually(lambda: result_of(world, call, partition))


async def lead_by(world: SimulatedDataLoss, nodes: list[int]) -> None:
    """Moves the leadership of each partition to the given node, and waits for complete replicas."""

    def pin(node: int, meta: PartitionMeta | None) -> PartitionMeta | None:
        policy = LeaderPolicy(pinned=NodeId(node), is_frozen=True)
        return msgspec.structs.replace(meta, policy=policy) if meta is not None else None

    def is_so() -> bool:
        opened = [
            segment_chain.open_segment(world.meta(partition)) for partition in range(PARTITIONS)
        ]
        return [segment and segment.writer.node for segment in opened] == nodes

    life = world.lives()[0]
    for partition, node in enumerate(nodes):
        membership = life.host.plane.membership
        await world.run_inside(life, membership.edit_partition(partition, partial(pin, node)))
    await world.eventually(lambda: is_so() and world.is_wide() and world.is_led())


def nodeset(world: SimulatedDataLoss, partition: int) -> list[NodeId]:
    opened = segment_chain.open_segment(world.meta(partition))
    assert opened is not None
    return [member.node for member in opened.nodeset]


async def lose_nodes(world: SimulatedDataLoss, nodes: list[NodeId]) -> None:
    """Ends these nodes for good, and recovers the cluster."""
    for machine in [world.machine(node) for node in nodes]:
        await machine.end("power")
    world.work.ledger.known.clear()  # recorded steps may be lost, and executed again
    world.work.ledger.outputs.clear()
    world.work.ledger.may_lose_calls = True
    await world.recover_without(nodes)


def is_idle(world: SimulatedDataLoss) -> bool:
    """True if all invocations have completed, and no message is pending."""
    for partition in range(PARTITIONS):
        processor = leading(world, partition)
        if processor is None:
            return False
        store = processor.store
        waiting = store.scan_statuses(min(Status), max(Status), b"", 10_000)
        if any(key[0] != Status.COMPLETED for key, _ in waiting) or store.outbox.scan(b"", 1):
            return False
    return True


async def check_numbers(world: SimulatedDataLoss) -> None:
    """Checks that snapshots of all partitions are consistent."""
    processors = [leading(world, partition) for partition in range(PARTITIONS)]
    flushed: list[int] = []
    for processor in processors:
        assert processor is not None
        processor.flush(partial(flushed.append, processor.partition))
    await world.eventually(lambda: len(flushed) == PARTITIONS)
    counters = [
        read_counters(item.partition, 0, item.store.kv_store.snapshot(), PARTITIONS)
        for item in processors
        if item is not None
    ]
    check_cut(counters)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_calls_after_data_loss_are_not_dropped_as_duplicates(seed: int) -> None:
    async def main(loop: SimLoop) -> None:
        world = SimulatedDataLoss(loop, seed)
        await world.start()
        await lead_by(world, [1, 2, 3])
        # Partition 0 loses its last records, the key's partition doesn't.
        lost = [NodeId(1), next(node for node in nodeset(world, 0) if node not in (1, 3))]
        key = KEY_OF[2]
        assert not {*lost} <= {*nodeset(world, 2)}
        await call_and_wait(world, 0, 1, key)
        await asyncio.sleep(1)
        world.hide(0, lost)
        for number in range(2, 5):
            await call_and_wait(world, 0, number, key)
        await lose_nodes(world, lost)
        assert len(world.meta(0).unsafe) == 1 and not world.meta(2).unsafe
        await call_and_wait(world, 0, 10, key)
        await world.eventually(lambda: is_idle(world))
        await check_numbers(world)
        for life in world.lives():
            await life.machine.end("kill")

    run(seed, main)


def draw_program(dice: random.Random, depth: int) -> Program:
    program: Program = []
    for _ in range(dice.randint(1, 3)):
        match dice.choice(("run", "sleep", "add", "post", "call")):
            case "run":
                program.append(["run"])
            case "sleep":
                program.append(["sleep", dice.choice((1, 50, 3_000))])
            case "call" if depth:
                program.append(["call", draw_program(dice, depth - 1)])
            case "post":
                program.append(["post", dice.choice(KEYS)])
            case _:
                program.append(["add", dice.choice(KEYS)])
    return program


async def lose_under_load(
    world: SimulatedDataLoss, dice: random.Random, first: int
) -> list[Machine]:
    """Loses the last records of one or more partitions while invocations run.

    Returns the machines that were lost.
    """
    leaders = dice.sample([life.host.identity.node_id for life in world.lives()], 3)
    await lead_by(world, dice.choice((leaders, leaders[:1] * 3, [*leaders[:1] * 2, leaders[1]])))
    other = dice.choice([node for node in nodeset(world, 0) if node != leaders[0]])
    lost = [NodeId(leaders[0]), other]
    machines = [world.machine(node) for node in lost]
    closes = sum(len(world.meta(partition).unsafe) for partition in range(PARTITIONS))
    hidden = [
        partition
        for partition in range(PARTITIONS)
        if {*lost} <= {*nodeset(world, partition)}
        and (opened := segment_chain.open_segment(world.meta(partition)))
        and opened.writer.node in lost
    ]
    dice.shuffle(hidden)
    tasks: list[asyncio.Task[InvocationId]] = []
    for number in range(first, first + 60):
        work = invoke(world, dice.randrange(PARTITIONS), number, draw_program(dice, 2))
        tasks.append(world.loop.create_task(work))
        if hidden and number > first + 20 and dice.random() < 0.1:
            world.hide(hidden.pop(), lost)
        await asyncio.sleep(dice.choice((0.0, 0.001, 0.02)))
    await lose_nodes(world, lost)
    if dice.random() < 0.5:  # a leader may die before all requests are repeated
        machine = dice.choice(world.lives()).machine
        await machine.end("kill")
        await machine.start()
    await asyncio.gather(*tasks)
    assert closes < sum(len(world.meta(partition).unsafe) for partition in range(PARTITIONS))
    return machines


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_all_calls_complete_after_data_loss(seed: int) -> None:
    async def main(loop: SimLoop) -> None:
        dice = random.Random(seed)
        world = SimulatedDataLoss(loop, seed)
        await world.start()
        await world.eventually(world.is_led)
        lost = await lose_under_load(world, dice, 1)
        if dice.random() < 0.5:
            await world.eventually(lambda: is_idle(world))
            await check_numbers(world)
        for machine in lost:
            machine.get_disk()
            await machine.start()
        await lose_under_load(world, dice, 100)
        await world.eventually(lambda: is_idle(world))
        await check_numbers(world)
        for life in world.lives():
            await life.machine.end("kill")

    run(seed, main)
