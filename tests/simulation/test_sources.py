"""Subscriptions on nodes that die again and again: each record calls its handler once, in order."""

import asyncio
import random
from collections import defaultdict
from contextlib import suppress
from functools import partial

import pytest
from tests.node.sources.memory_source import MemoryBroker, Topic
from tests.simulation.harness.cluster.cluster_machine import Machine, NodeClient
from tests.simulation.harness.cluster.simulated_cluster import SimulatedCluster
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.node.simulated_node import (
    HEALED,
    PARTITIONS,
    Faults,
    NodeLife,
    SimulatedNode,
)
from tests.simulation.harness.seeds import batches, chosen, repeatable

from perdure.core.errors import PerdureError
from perdure.core.ids import first_partition_key, partition_of
from perdure.engine.commands.commands import AdoptRules
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.ruleset import (
    Connection,
    RuleRow,
    Subscription,
    connection_key,
    subscription_key,
)
from perdure.engine.tables.sources import partition_key_of_source, source_partition_key
from perdure.node.sources import calls

ID = "sub_1"
PARTS = 2
KEYS = (b"alice", b"bob", b"carol")
ROWS: tuple[tuple[str, RuleRow], ...] = (
    (connection_key("kafka/main"), Connection(properties={})),
    (
        subscription_key(ID),
        Subscription(
            source="kafka://main/orders",
            sink="service://Counter/add",
            options={},
            created=1,
            version=1,
            created_at_ms=0,
        ),
    ),
)


class Orders:
    """A topic that grows, whatever happens to its readers."""

    def __init__(self, dice: random.Random) -> None:
        self.dice = dice
        self.broker = MemoryBroker()
        self.broker.topics["orders"] = Topic(PARTS)

    def add(self) -> None:
        # The part follows from the key, as Kafka's producers do it.
        key = self.dice.choice(KEYS)
        self.broker.append("orders", KEYS.index(key) % PARTS, key)

    def expected(self) -> dict[bytes, list[int]]:
        """Returns the numbers of all records, in order, by key."""
        found = defaultdict(list)
        for part, records in enumerate(self.broker.topics["orders"].parts):
            for offset, (key, _) in enumerate(records):
                assert key is not None
                found[key].append(_number(part, offset))
        return found

    def called(self, world: SimulatedNode) -> dict[bytes, list[int]]:
        """Returns the numbers of the records whose handlers have completed, in order, by key."""
        names = {number: key for key, numbers in self.expected().items() for number in numbers}
        found = defaultdict(list)
        for id in world.ledger.outputs:
            number = int.from_bytes(id[8:14])
            found[names[number]].append(number)
        return found

    def is_read(self, store: PartitionStore, part: int) -> bool:
        row = store.sources.get(source_partition_key(ID, str(part)))
        count = len(self.broker.topics["orders"].parts[part])
        return row is not None and row.position == b"1/%d" % count


def _number(part: int, offset: int) -> int:
    return part * 1_000_000 + offset


def _random_uuid(dice: random.Random, created_at_ms: int, *names: str) -> int:
    """Returns a uuid with chance in it: a record that is read twice would be two invocations."""
    _, _, part, record = names
    number = _number(int(part), int(record.partition("/")[2]))
    return number << 80 | dice.getrandbits(80)


class ReadingNode(SimulatedNode):
    """A node without clients, which reads a topic."""

    orders: Orders

    def make_life(self, faults: Faults, loop: SimLoop) -> NodeLife:
        return ReadingLife(self, faults, loop)


class ReadingLife(NodeLife):
    world: ReadingNode

    async def _serve(self) -> None:
        end = self.loop.time() + (10 if self.faults is HEALED else self.faults.seconds)
        while self.loop.time() < end:
            for partition in range(PARTITIONS):
                key = first_partition_key(partition, PARTITIONS)
                if not self.host.gateway.store(key).ruleset.version:
                    with suppress(PerdureError):  # it is repeated soon
                        self.host.gateway.propose(AdoptRules(1, ROWS, ()), key, _ignore, _ignore)
            if self.faults is not HEALED:
                self.world.orders.add()
            await asyncio.sleep(self.dice.choice((0.001, 0.02)))


def _ignore(_: object) -> None:
    pass


@pytest.mark.slow
@pytest.mark.parametrize("seeds", batches(chosen(share=4), 5), ids=str)
def test_each_record_calls_once(seeds: range, monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in seeds:
        dice = random.Random(seed)
        monkeypatch.setattr(calls, "source_record_uuid", partial(_random_uuid, dice))
        with repeatable(seed):
            world = ReadingNode(seed)
            world.requests = []
            world.orders = Orders(dice)
            world.open_source = world.orders.broker.open_source
            world.run(lives=8)
            expected = world.orders.expected()
            assert sum(map(len, expected.values())) > 10
            assert world.orders.called(world) == expected


@pytest.mark.slow
def test_leaders_die_while_they_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """Three nodes. The one that reads a part is killed, again and again."""
    dice = random.Random(1)
    monkeypatch.setattr(calls, "source_record_uuid", partial(_random_uuid, dice))
    home = partition_of(partition_key_of_source(ID, "0"), PARTITIONS)

    async def main(loop: SimLoop) -> None:
        cluster = SimulatedCluster(loop, 1)
        orders = Orders(dice)
        cluster.work.open_source = orders.broker.open_source
        await cluster.start()

        def store_of(partition: int) -> PartitionStore | None:
            machine = _leader(cluster, partition)
            if machine is None or machine.life is None:
                return None
            key = first_partition_key(partition, PARTITIONS)
            store = machine.life.host.gateway.store(key)
            if not store.ruleset.version:
                NodeClient(machine.life).propose(AdoptRules(1, ROWS, ()), key, _ignore, _ignore)
            return store

        def has_subscription() -> bool:
            stores = [store_of(partition) for partition in range(PARTITIONS)]
            return all(store is not None and store.ruleset.version for store in stores)

        await cluster.until(has_subscription, "the subscription is known")
        for _ in range(6):
            machine = _leader(cluster, home)
            while machine is None:
                await asyncio.sleep(0.05)
                machine = _leader(cluster, home)
            for _ in range(dice.randrange(40)):
                orders.add()
                await asyncio.sleep(dice.choice((0.0, 0.001, 0.01)))
            await machine.end("kill")
            orders.add()
            await asyncio.sleep(0.5)
            await machine.start()

        def is_done() -> bool:
            return orders.called(cluster.work) == orders.expected()

        await cluster.until(is_done, "each record has called its handler once, in order")
        await asyncio.sleep(5)
        assert is_done()
        for life in cluster.lives():
            await life.machine.end("kill")

    run(1, main)


def _leader(cluster: SimulatedCluster, partition: int) -> Machine | None:
    for machine in cluster.machines:
        if machine.life is not None:
            led = [each for each, _ in machine.life.host.plane.leaderships.led()]
            if partition in led:
                return machine
    return None
