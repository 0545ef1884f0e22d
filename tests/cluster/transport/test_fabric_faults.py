"""Faults of real networks: killed and paused processes, silent connections."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Callable, Coroutine, Generator
from contextlib import closing, contextmanager
from functools import partial
from multiprocessing import get_context
from multiprocessing.connection import Connection
from multiprocessing.context import SpawnProcess

import pytest
import uvloop
from tests.cluster.transport.diagnostics import Blob, Count, Echo, Text
from tests.cluster.transport.fabric_harness import (
    SECRET,
    Check,
    FabricHarness,
    GrpcNet,
    Member,
    gather,
    is_up,
    on_tls,
    on_tls_asyncio,
    peer,
    until,
)
from tests.support.tcp_proxy import TcpProxy

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import Peer
from perdure.cluster.transport.interface import PeerAddress, Respond
from perdure.core import limits
from perdure.core.errors import ResponseLost, Unreachable

ONE, TWO = NodeId(1), NodeId(2)

pytestmark = pytest.mark.slow


@pytest.fixture
def quick_ticks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("perdure.cluster.transport.fabric.FABRIC_TICK_MS", 100)


# --- Silent connections ---------------------------------------------------------------------------


async def _connect_through_proxy(harness: FabricHarness, proxy: TcpProxy) -> tuple[Member, Member]:
    """Lets node 1 dial node 2 through the proxy. Node 2 can't dial node 1."""
    one, two = harness.members
    two.fabric.set_directory({ONE: PeerAddress(address="127.0.0.1:1")})
    one.fabric.set_directory({TWO: PeerAddress(address=f"127.0.0.1:{proxy.port}")})
    await until(lambda: is_up(one, two))
    return one, two


async def _with_proxy(
    harness: FabricHarness, check: Callable[[Member, Member, TcpProxy], Coroutine[None, None, None]]
) -> None:
    await harness.start(peer(1))
    two = await harness.start(peer(2))
    port = int(two.peer_address.address.rpartition(":")[2])
    with closing(TcpProxy(port)) as proxy:
        one, two = await _connect_through_proxy(harness, proxy)
        await check(one, two, proxy)
        for member in harness.members:
            await member.fabric.aclose()


@pytest.mark.parametrize("on", [on_tls_asyncio, on_tls])
@pytest.mark.parametrize("way", ["there", "back", "both"])
@pytest.mark.usefixtures("quick_ticks")
def test_silent_connection_is_closed_and_dialled_again(
    way: str, on: Callable[[Check], None]
) -> None:
    async def silent(one: Member, two: Member, proxy: TcpProxy) -> None:
        responders: list[Respond] = []
        two.fabric.serve(Count, lambda _, count, respond: responders.append(respond))
        two.fabric.serve_stream(Count, _endless)
        pending = asyncio.ensure_future(one.fabric.request(TWO, Count(1, 1), 60))
        await until(lambda: responders)
        streaming = asyncio.ensure_future(_drain(one, TWO))
        await until(lambda: two.fabric.statistics().streams == 1)
        for is_open in (proxy.there, proxy.back):
            if way != ("back" if is_open is proxy.there else "there"):
                is_open.clear()
        await until(lambda: one.fabric.session(TWO) is None)
        await until(lambda: two.fabric.statistics().sessions_in == 0)
        await until(lambda: two.fabric.statistics().streams == 0)
        assert isinstance((await gather(pending))[0], ResponseLost)
        assert isinstance((await gather(streaming))[0], Unreachable)
        proxy.there.set()
        proxy.back.set()
        await until(lambda: is_up(one, two))
        assert await one.fabric.request(TWO, Echo("again"), 5) == Text("again")

    async def check(harness: FabricHarness) -> None:
        await _with_proxy(harness, silent)

    on(check)


async def _endless(sender: Peer, request: Count) -> AsyncIterator[Blob]:
    while True:
        yield Blob(bytes(request.size))


async def _drain(one: Member, target: NodeId) -> None:
    async for _ in one.fabric.stream(target, Count(1, 1_000)):
        pass


@pytest.mark.usefixtures("quick_ticks")
def test_send_queue_of_a_stalled_peer_is_limited() -> None:
    async def full(one: Member, two: Member, proxy: TcpProxy) -> None:
        proxy.there.clear()
        blob = Blob(bytes(2_000_000))
        while one.fabric.send(TWO, blob):
            assert one.fabric.queued_bytes(TWO) <= limits.FABRIC_QUEUE_BYTES_MAX
        assert one.fabric.statistics().slow_cut == 1
        assert one.fabric.statistics().queued_bytes == 0
        proxy.there.set()
        await until(lambda: is_up(one, two))

    async def check(harness: FabricHarness) -> None:
        await _with_proxy(harness, full)

    on_tls_asyncio(check)


# --- Processes ------------------------------------------------------------------------------------


def serve(pipe: Connection, generation: int) -> None:
    """Runs a node in a process of its own until it is killed."""
    uvloop.run(_serve(pipe, generation))


async def _serve(pipe: Connection, generation: int) -> None:
    harness = FabricHarness(GrpcNet(SECRET))
    member = await harness.start(peer(2, generation))
    member.fabric.set_directory({ONE: PeerAddress(address=pipe.recv())})
    member.fabric.serve_stream(Count, _endless)
    pipe.send(member.peer_address.address)
    await asyncio.get_running_loop().create_future()


@contextmanager
def started_node(one: Member, generation: int) -> Generator[tuple[SpawnProcess, str], None, None]:
    """Starts node 2 in a process of its own. Yields the process and its address."""
    ours, theirs = get_context("spawn").Pipe()
    process = get_context("spawn").Process(target=serve, args=(theirs, generation))
    process.start()
    try:
        ours.send(one.peer_address.address)
        yield process, ours.recv()
    finally:
        process.kill()
        process.join()


def _is_session_with(one: Member, other: Peer) -> bool:
    return one.fabric.session(other.node) == other


def test_killed_process_is_detected_at_once_and_replaced() -> None:
    async def check(harness: FabricHarness) -> None:
        one = await harness.start(peer(1))
        for generation in (1, 2):
            with started_node(one, generation) as (process, address):
                one.fabric.set_directory({TWO: PeerAddress(address=address)})
                await until(partial(_is_session_with, one, peer(2, generation)))
                assert await one.fabric.request(TWO, Echo("hello"), 5) == Text("hello")
                taking = asyncio.ensure_future(_drain(one, TWO))
                await until(lambda: one.fabric.statistics().bytes_received > 1_000_000)
                assert process.pid is not None
                os.kill(process.pid, signal.SIGKILL)
                started = asyncio.get_running_loop().time()
                await until(lambda: one.fabric.session(TWO) is None)
                # The closed connection is noticed, not only the silence.
                assert asyncio.get_running_loop().time() - started < 3
                assert isinstance((await gather(taking))[0], Unreachable)

    on_tls_asyncio(check)


def test_paused_process_loses_its_session_and_reconnects() -> None:
    async def check(harness: FabricHarness) -> None:
        one = await harness.start(peer(1))
        with started_node(one, 1) as (process, address):
            one.fabric.set_directory({TWO: PeerAddress(address=address)})
            await until(lambda: one.fabric.session(TWO))
            assert process.pid is not None
            os.kill(process.pid, signal.SIGSTOP)
            pending = asyncio.ensure_future(one.fabric.request(TWO, Echo("asleep"), 60))
            await until(lambda: one.fabric.session(TWO) is None)
            assert isinstance((await gather(pending))[0], ResponseLost)
            os.kill(process.pid, signal.SIGCONT)
            await until(lambda: one.fabric.session(TWO))
            assert await one.fabric.request(TWO, Echo("awake"), 5) == Text("awake")

    on_tls_asyncio(check)
