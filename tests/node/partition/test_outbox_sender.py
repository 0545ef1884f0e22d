"""Tests that outbox messages arrive once and in order over unreliable connections."""

import asyncio
import random

import pytest
from tests.cluster.transport.fabric_harness import FabricHarness, on_sim, until
from tests.simulation.harness.environment.loop import SimLoop, run

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import Peer
from perdure.cluster.transport.interface import Respond
from perdure.core import limits
from perdure.core.errors import PartitionUnavailable
from perdure.core.ids import PartitionId
from perdure.core.limits import OUTBOX_ERA_COUNT
from perdure.engine.tables.keys import outbox_key
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.timers import Outgoing
from perdure.node.partition.outbox_sender import OutboxSender
from perdure.node.partition.rpc_messages import Deliver, Delivered
from perdure.node.routing.partition_rpc import send_delivery
from perdure.storage.memory import MemoryStore

TARGETS = (1, 2)
MESSAGES = 60


class UnreliableDelivery:
    """Delivers to the leaders of the targets. Each accepts only the next message in sequence."""

    def __init__(self, rng: random.Random, store: PartitionStore) -> None:
        self.rng = rng
        self.store = store
        self.is_reliable = False
        self.arrived: dict[int, list[bytes]] = {target: [] for target in TARGETS}
        self.received: dict[int, int] = dict.fromkeys(TARGETS, 0)
        self.sender = OutboxSender(store, self.deliver, self.trim, self.give_up)

    def deliver(self, target: int, sequence: int, message: Outgoing) -> int:
        if not self.is_reliable:
            chance = self.rng.random()
            if chance < 0.2:
                raise PartitionUnavailable("no leader now")
            if chance < 0.35:
                return 0  # the session was lost, and the message with it
            if chance < 0.4:
                return self.received[target] + 1  # the target is led here, and lacks messages
        asyncio.get_running_loop().call_later(0.001, self._arrive, target, sequence, message)
        return 0

    def _arrive(self, target: int, sequence: int, message: Outgoing) -> None:
        received = self.received[target]
        if sequence == received + 1:
            self.arrived[target].append(message.payload)
            self.received[target] = received = sequence
        elif sequence > received:
            self.sender.resend_later(target, received + 1)
            return
        if self.is_reliable or self.rng.random() < 0.7:  # otherwise the acknowledgement is lost
            asyncio.get_running_loop().call_later(0.001, self.sender.on_applied, target, received)

    def give_up(self, target: int, sequence: int) -> None:
        self.received[target] = max(self.received[target], sequence)

    def trim(self, target: int, sequence: int) -> None:
        while sequence and self.store.outbox.get(outbox_key(target, sequence)) is not None:
            self.store.outbox.delete(outbox_key(target, sequence))
            sequence -= 1

    def send(self, target: int, sequence: int) -> None:
        self.store.outbox.put(outbox_key(target, sequence), Outgoing(0, b"%d" % sequence), 1)
        self.sender.on_stored(target, sequence)


def test_receiver_that_lost_records_skips_trimmed_messages() -> None:
    store = PartitionStore(MemoryStore(), bytes(16), PartitionId(0))

    async def work(loop: SimLoop) -> None:
        delivery = UnreliableDelivery(random.Random(0), store)
        delivery.is_reliable = True
        for sequence in range(1, 6):
            delivery.send(1, sequence)
        await asyncio.sleep(1)
        assert store.outbox.scan(b"", 1) == []
        delivery.received[1] = 2
        delivery.send(1, 6)
        delivery.send(1, 7)
        await asyncio.sleep(1)
        assert delivery.arrived[1] == [b"1", b"2", b"3", b"4", b"5", b"6", b"7"]
        assert store.outbox.scan(b"", 1) == []

    run(0, work)


def test_messages_to_dead_leader_are_resent_to_next() -> None:
    store = PartitionStore(MemoryStore(), bytes(16), PartitionId(0))

    class DeliveryToDeadLeader(UnreliableDelivery):
        is_dead = True

        def deliver(self, target: int, sequence: int, message: Outgoing) -> int:
            if self.is_dead:
                return 0
            if sequence > self.received[target] + 1:
                return self.received[target] + 1  # the next leader is on this node
            return super().deliver(target, sequence, message)

    async def work(loop: SimLoop) -> None:
        delivery = DeliveryToDeadLeader(random.Random(0), store)
        delivery.is_reliable = True
        delivery.send(1, 1)
        delivery.send(1, 2)
        delivery.is_dead = False
        delivery.send(1, 3)
        await asyncio.sleep(10)
        assert delivery.arrived[1] == [b"1", b"2", b"3"]

    run(0, work)


def test_new_era_begins_after_earlier_messages() -> None:
    """The target has received two messages that the source lost."""
    store = PartitionStore(MemoryStore(), bytes(16), PartitionId(0))
    first = 3 * OUTBOX_ERA_COUNT + 1

    async def work(loop: SimLoop) -> None:
        delivery = UnreliableDelivery(random.Random(0), store)
        delivery.is_reliable = True
        for sequence in (1, 2, 3, first, first + 1):
            store.outbox.put(outbox_key(1, sequence), Outgoing(0, b"%d" % sequence), 1)
        delivery.received[1] = 5
        delivery.sender.start()
        await asyncio.sleep(1)
        assert delivery.arrived[1] == [b"%d" % first, b"%d" % (first + 1)]
        assert delivery.sender.in_flight() == 0

    run(0, work)


@pytest.mark.parametrize("seed", range(20))
def test_messages_arrive_once_and_in_order(seed: int) -> None:
    rng = random.Random(seed)
    store = PartitionStore(MemoryStore(), bytes(16), PartitionId(0))
    sent: dict[int, list[bytes]] = {target: [] for target in TARGETS}

    async def work(loop: SimLoop) -> None:
        delivery = UnreliableDelivery(rng, store)
        delivery.sender.start()
        for number in range(MESSAGES):
            target = rng.choice(TARGETS)
            payload = f"{target} {number}".encode()
            sent[target].append(payload)
            sequence = len(sent[target])
            store.outbox.put(outbox_key(target, sequence), Outgoing(number, payload), 1)
            delivery.sender.on_stored(target, sequence)
            await asyncio.sleep(rng.choice((0, 0, 0.01, 0.3)))
        delivery.is_reliable = True
        await asyncio.sleep(30)
        assert delivery.arrived == sent
        assert delivery.sender.in_flight() == 0
        assert store.outbox.scan(b"", 1) == []
        delivery.sender.stop()

    run(seed, work)


def test_large_outbox_does_not_overflow_session(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "FABRIC_QUEUE_BYTES_MAX", 100_000)
    monkeypatch.setattr("perdure.node.routing.partition_rpc.FABRIC_QUEUE_BYTES_HIGH", 50_000)
    store = PartitionStore(MemoryStore(), bytes(16), PartitionId(0))

    async def check(harness: FabricHarness) -> None:
        first, second = await harness.pair()
        arrived: list[int] = []

        def receive(_: Peer, message: Deliver, respond: Respond) -> None:
            if message.sequence == len(arrived) + 1:
                arrived.append(message.sequence)
            respond(Delivered(0, 1, len(arrived)))

        def nothing(target: int, sequence: int) -> None:
            """Ignores requests to trim, and reports of dropped messages."""

        def deliver(target: int, sequence: int, message: Outgoing) -> int:
            send_delivery(first.fabric, NodeId(2), Deliver(0, target, sequence, 0, message.payload))
            return 0

        second.fabric.serve(Deliver, receive)
        sender = OutboxSender(store, deliver, nothing, nothing)
        first.fabric.serve(Delivered, lambda _, message, __: sender.on_applied(1, message.sequence))
        for sequence in range(1, 201):
            store.outbox.put(outbox_key(1, sequence), Outgoing(0, bytes(1_000)), 1_000)
        sender.start()
        await until(lambda: len(arrived) == 200)
        assert first.fabric.statistics().sessions_lost == 0
        sender.stop()

    on_sim(check)
