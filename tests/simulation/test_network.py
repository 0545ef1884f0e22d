"""Sessions between nodes over a network that loses, delays and breaks connections."""

import asyncio
import random
from collections import defaultdict
from collections.abc import Callable, Coroutine
from itertools import pairwise

import pytest
from msgspec.structs import replace
from tests.cluster.transport.diagnostics import Blob, Count, Echo, Text
from tests.cluster.transport.fabric_harness import (
    FabricHarness,
    Member,
    SimNet,
    gather,
    is_up,
    on_sim,
    peer,
    until,
)
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.network import SimHostNetwork, SimNetwork
from tests.simulation.harness.seeds import batches, chosen

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import Peer
from perdure.cluster.transport.fabric import FABRIC_TICK_MS
from perdure.cluster.transport.interface import PeerAddress, Respond
from perdure.cluster.transport.session import FABRIC_SILENT_TICKS_MAX
from perdure.core import limits
from perdure.core.errors import PerdureError, ResponseLost, Unreachable

ONE, TWO = NodeId(1), NodeId(2)
NODES = (1, 2, 3)
SEEDS = batches(chosen(4), 10)


def network_of(rig: FabricHarness) -> SimNetwork:
    assert isinstance(rig.net, SimNet)
    return rig.net.network


def host_network_of(member: Member) -> SimHostNetwork:
    assert isinstance(member.network, SimHostNetwork)
    return member.network


class RandomTraffic:
    """Three nodes that send each other numbered messages, and the outcome of each message."""

    def __init__(self, rig: FabricHarness, dice: random.Random) -> None:
        self.rig = rig
        self.dice = dice
        self.secret = dice.choice((None, b"known to all of them"))
        self.network = network_of(rig)
        self.nodes: dict[int, Member] = {}
        self.counter = 0
        self.never: set[str] = set()
        self.completed: set[str] = set()
        self.requests: list[asyncio.Future[None]] = []

    async def start(self, node: int) -> None:
        generation = self.nodes[node].fabric.me.generation + 1 if node in self.nodes else 1
        self.nodes[node] = await self.rig.start(peer(node, generation), secret=self.secret)
        self.rig.connect(*self.nodes.values())

    async def restart(self, node: int, end: Callable[[SimHostNetwork], None]) -> None:
        old = self.nodes[node]
        end(host_network_of(old))
        await old.fabric.aclose()
        await asyncio.sleep(self.dice.random() * 3)
        await self.start(node)

    def send_some(self) -> None:
        source, target = self.dice.sample(NODES, 2)
        for _ in range(self.dice.randint(1, 30)):
            if self.dice.random() < 0.3:
                self.requests.append(asyncio.ensure_future(self._request(source, NodeId(target))))
                continue
            text = self._next_text()
            if not self.nodes[source].fabric.send(NodeId(target), Text(text)):
                self.never.add(text)

    def _next_text(self) -> str:
        self.counter += 1
        return str(self.counter)

    async def _request(self, source: int, target: NodeId) -> None:
        text = self._next_text()  # before any wait, so that numbers follow the order of sending
        try:
            timeout_s = self.dice.choice((0.001, 0.1, 5.0))
            response = await self.nodes[source].fabric.request(target, Echo(text), timeout_s)
        except Unreachable:
            self.never.add(text)
        except ResponseLost:
            return
        else:
            assert response == Text(text)
            self.completed.add(text)

    async def run(self, seconds: float) -> None:
        loop = asyncio.get_running_loop()
        end = loop.time() + seconds
        while loop.time() < end:
            await self._do(self.dice.random())
            await asyncio.sleep(self.dice.choice((0.0, 0.0005, 0.01, 0.3)))

    async def _do(self, draw: float) -> None:
        one, other = self.dice.sample(NODES, 2)
        hosts = [f"node-{node}:5122" for node in (one, other)]
        if draw < 0.9:
            self.send_some()
        elif draw < 0.93:
            self.network.reset(*hosts)
        elif draw < 0.945:
            self.network.cut(*hosts)
        elif draw < 0.95:
            self.network.isolate(hosts[0])
        elif draw < 0.97:
            self.network.heal()
        elif draw < 0.975:
            end = self.dice.choice((SimHostNetwork.kill, SimHostNetwork.lose_power))
            await self.restart(one, end)

    async def heal(self) -> None:
        """Ends all faults, and waits until all nodes are connected."""
        self.network.heal()
        self.network.faults.reset_chance = 0.0
        await asyncio.sleep(self.network.faults.latency_max)  # both ends notice resets
        self.network.faults.latency_max = 0.01
        pairs = [(one, two) for one in NODES for two in NODES if one != two]
        await until(lambda: all(is_up(self.nodes[one], self.nodes[two]) for one, two in pairs))
        await asyncio.gather(*self.requests)
        for one, two in pairs:
            sent = Echo(f"{one} is back")
            assert await self.nodes[one].fabric.request(NodeId(two), sent, 5) == Text(sent.text)

    def check(self) -> None:
        """Checks that each message arrived at most once, in order, and only if it was sent."""
        received = set[str]()
        for member in self.rig.members:
            order = defaultdict[Peer, list[int]](list)
            for sender, message in member.received:
                assert isinstance(message, Text | Echo)
                if message.text.isdigit():
                    assert message.text not in received, "twice"
                    received.add(message.text)
                    order[sender].append(int(message.text))
            assert all(numbers == sorted(numbers) for numbers in order.values())
            _check_alternation(member)
        assert received.isdisjoint(self.never)
        assert self.completed <= received
        assert len(self.completed) > 20


def _check_alternation(member: Member) -> None:
    """Checks that each session ended before the next one with the same node began."""
    up: dict[int, Peer] = {}
    for other, is_up_now in member.sessions:
        if is_up_now:
            assert other.node not in up
            up[other.node] = other
        else:
            assert up.pop(other.node) == other


@pytest.mark.long
@pytest.mark.parametrize("seeds", SEEDS, ids=str)
def test_messages_arrive_in_order_and_at_most_once(seeds: range) -> None:
    for seed in seeds:

        async def check(rig: FabricHarness, seed: int = seed) -> None:
            dice = random.Random(f"chaos {seed}")
            traffic = RandomTraffic(rig, dice)
            traffic.network.faults.reset_chance = dice.choice((0.0, 0.002, 0.02))
            traffic.network.faults.latency_max = dice.choice((0.002, 0.1, 0.5))
            for node in NODES:
                await traffic.start(node)
            await traffic.run(30)
            await traffic.heal()
            traffic.check()

        on_sim(check, seed)


def test_seed_is_reproducible() -> None:
    def history(seed: int) -> list[object]:
        seen = list[object]()

        async def check(rig: FabricHarness) -> None:
            traffic = RandomTraffic(rig, random.Random(seed))
            for node in NODES:
                await traffic.start(node)
            await traffic.run(3)
            await traffic.heal()
            for member in rig.members:
                seen.extend(member.received)
            seen.append(asyncio.get_running_loop().time())

        on_sim(check, seed)
        return seen

    assert history(5) == history(5) != history(6)


@pytest.mark.parametrize("way", ["there", "back"])
def test_one_way_cut_ends_session_on_both_sides(way: str) -> None:
    async def check(rig: FabricHarness) -> None:
        one, two = await rig.pair()
        hosts = [one.peer_address.address, two.peer_address.address]
        network_of(rig).cut(*(hosts if way == "there" else reversed(hosts)))
        pending = asyncio.ensure_future(one.fabric.request(TWO, Echo("hello"), 60))
        await until(lambda: one.fabric.session(TWO) is None and two.fabric.session(ONE) is None)
        assert isinstance((await gather(pending))[0], ResponseLost)
        ticks = FABRIC_SILENT_TICKS_MAX + 2
        assert asyncio.get_running_loop().time() < ticks * FABRIC_TICK_MS / 1000
        network_of(rig).heal()
        await until(lambda: is_up(one, two) and is_up(two, one))
        assert len(two.received) == (way == "back")

    on_sim(check)


def test_session_survives_short_pause() -> None:
    async def check(rig: FabricHarness) -> None:
        one, two = await rig.pair()
        network_of(rig).isolate(two.peer_address.address)
        pending = asyncio.ensure_future(one.fabric.request(TWO, Echo("hello"), 60))
        pause_ms = (FABRIC_SILENT_TICKS_MAX - 1) * FABRIC_TICK_MS
        await asyncio.sleep(pause_ms / 1000)
        network_of(rig).heal()
        assert await pending == Text("hello")
        assert one.sessions == [(peer(2), True)]

    on_sim(check)


def test_session_to_host_without_power_times_out() -> None:
    async def check(rig: FabricHarness) -> None:
        one, two = await rig.pair()
        host_network_of(two).lose_power()
        await until(lambda: one.fabric.session(TWO) is None)
        assert one.sessions == [(peer(2), True), (peer(2), False)]

    on_sim(check)


def test_messages_of_earlier_generation_are_rejected() -> None:
    async def check(rig: FabricHarness) -> None:
        one, two = await rig.pair()
        network_of(rig).isolate(two.peer_address.address)
        later = rig.make(
            peer(2, generation=2), network=network_of(rig).host_network("elsewhere:5122")
        )
        later.peer_address = PeerAddress(address=await later.fabric.listen())
        rig.connect(one, later)
        await until(lambda: is_up(one, later) and is_up(later, one))
        assert two.fabric.send(ONE, Text("it doesn't know yet"))
        network_of(rig).heal()
        await until(lambda: (1, "FAB0006") in two.refusals)
        assert one.texts == []
        assert one.fabric.session(TWO) == later.fabric.me
        with pytest.raises(PerdureError):
            await two.fabric.request(ONE, Echo("I was here first"), 5)

    on_sim(check)


def test_new_generation_ends_old_session_at_once() -> None:
    async def check(rig: FabricHarness) -> None:
        one, two = await rig.pair()
        host_network_of(two).lose_power()
        later = await rig.start(peer(2, generation=2))
        later.fabric.set_directory({ONE: one.peer_address, TWO: later.peer_address})
        await until(lambda: is_up(one, later))
        assert asyncio.get_running_loop().time() < FABRIC_TICK_MS / 1000
        _check_alternation(one)

    on_sim(check)


def test_messages_after_removal_from_directory_are_dropped() -> None:
    async def check(rig: FabricHarness) -> None:
        one, two = await rig.pair()

        def dismiss(sender: Peer, message: Count, respond: Respond) -> None:
            two.fabric.set_directory({})

        two.fabric.serve(Count, dismiss)
        one.fabric.send(TWO, Text("before"))
        one.fabric.send(TWO, Count(0, 0))
        one.fabric.send(TWO, Text("after"))
        await until(lambda: one.fabric.session(TWO) is None)
        assert two.texts == ["before"]

    on_sim(check)


@pytest.mark.slow
def test_session_to_peer_that_does_not_read_is_closed() -> None:
    async def check(rig: FabricHarness) -> None:
        one, two = await rig.pair()
        network_of(rig).cut(one.peer_address.address, two.peer_address.address)
        blob = Blob(bytes(4_000_000))
        waiting = asyncio.ensure_future(one.fabric.request(TWO, Echo("behind them"), 60))
        count = 0
        while one.fabric.send(TWO, blob):
            count += 1
            assert one.fabric.queued_bytes(TWO) <= limits.FABRIC_QUEUE_BYTES_MAX
        assert count == limits.FABRIC_QUEUE_BYTES_MAX // 4_000_000
        assert one.fabric.session(TWO) is None
        assert one.fabric.statistics().slow_cut == 1
        assert one.fabric.statistics().queued_bytes == 0
        assert isinstance((await gather(waiting))[0], Unreachable)
        assert not one.fabric.send(TWO, blob)

    on_sim(check)


def test_responses_may_exceed_queue_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "FABRIC_QUEUE_BYTES_HIGH", 2_000_000)
    monkeypatch.setattr(limits, "FABRIC_QUEUE_BYTES_MAX", 4_000_000)

    async def check(rig: FabricHarness) -> None:
        one, two = await rig.start(peer(1)), rig.make(peer(2))
        two.fabric.serve(Count, lambda _, count, respond: respond(Blob(bytes(count.size))))
        two.peer_address = replace(two.peer_address, address=await two.fabric.listen())
        rig.connect(one, two)
        await until(lambda: is_up(one, two))
        requests = [one.fabric.request(TWO, Count(1, 1_000_000), 10) for _ in range(12)]
        assert await gather(*requests) == [Blob(bytes(1_000_000))] * 12
        assert two.fabric.statistics().slow_cut == 0

    on_sim(check)


def test_requests_wait_for_room_in_queue() -> None:
    async def check(rig: FabricHarness) -> None:
        one, two = await rig.pair()
        network_of(rig).cut(one.peer_address.address, two.peer_address.address)
        blob = Blob(bytes(1_000_000))
        while one.fabric.queued_bytes(TWO) <= limits.FABRIC_QUEUE_BYTES_HIGH + 2_000_000:
            assert one.fabric.send(TWO, blob)
        patient = asyncio.ensure_future(one.fabric.request(TWO, Echo("patient"), 60))
        with pytest.raises(Unreachable, match="slowly"):
            await one.fabric.request(TWO, Echo("hasty"), 0.5)
        network_of(rig).heal()
        assert await patient == Text("patient")
        assert [message for _, message in two.received if message != blob] == [Echo("patient")]

    on_sim(check)


def test_timed_out_request_is_never_sent() -> None:
    async def check(rig: FabricHarness) -> None:
        one, two = await rig.pair()
        network_of(rig).cut(one.peer_address.address, two.peer_address.address)
        for _ in range(4):
            one.fabric.send(TWO, Blob(bytes(1_000_000)))
        with pytest.raises(Unreachable):
            await one.fabric.request(TWO, Echo("too late"), 0.5)
        network_of(rig).heal()
        assert await one.fabric.request(TWO, Echo("in time"), 5) == Text("in time")
        assert [sent for _, sent in two.received if isinstance(sent, Echo)] == [Echo("in time")]

    on_sim(check)


def test_node_with_new_address_is_found() -> None:
    async def check(rig: FabricHarness) -> None:
        one, two = await rig.pair()
        await two.fabric.aclose()
        moved = rig.make(
            peer(2, generation=2), network=network_of(rig).host_network("elsewhere:5122")
        )
        moved.peer_address = PeerAddress(address=await moved.fabric.listen())
        rig.connect(one, moved)
        await until(lambda: is_up(one, moved))
        assert await one.fabric.request(TWO, Echo("there you are"), 5) == Text("there you are")
        _check_alternation(one)

    on_sim(check)


def test_reconnects_with_backoff_and_jitter() -> None:
    def main(loop: SimLoop) -> Coroutine[None, None, None]:
        async def work() -> None:
            rig = FabricHarness(SimNet(3))
            one = await rig.start(peer(1))
            dialled = list[float]()
            host_network = host_network_of(one)
            connect = host_network.connect

            def count(address: str) -> object:
                dialled.append(loop.time())
                return connect(address)

            host_network.connect = count
            one.fabric.set_directory({TWO: PeerAddress(address="nowhere:5122")})
            await asyncio.sleep(60)
            await rig.aclose()
            gaps = [later - sooner for sooner, later in pairwise(dialled)]
            assert gaps[0] < 0.1
            assert all(1.9 < gap < 2.8 for gap in gaps[8:])
            assert len(set(gaps[8:])) > 10, "no jitter"

        return work()

    run(3, main)


@pytest.mark.slow
def test_session_events_alternate_while_directory_changes() -> None:
    async def check(rig: FabricHarness) -> None:
        one, two = await rig.pair()
        net = rig.net
        assert isinstance(net, SimNet)
        for _ in range(300):
            away = PeerAddress(address="nowhere:5122")
            one.fabric.set_directory(net.dice.choice(({}, {TWO: two.peer_address}, {TWO: away})))
            await asyncio.sleep(net.dice.choice((0.0, 0.001, 0.01, 0.2)))
        rig.connect(one, two)
        await until(lambda: is_up(one, two) and is_up(two, one))
        for member in (one, two):
            _check_alternation(member)
        assert len(one.sessions) > 20

    for seed in range(5):
        on_sim(check, seed)
