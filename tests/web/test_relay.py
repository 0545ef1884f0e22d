"""Connections that this process joins in pairs: bytes, back pressure, ends and pauses."""

import asyncio

import pytest
from tests.support.polling import until
from tests.web.loopback import MIB, run
from tests.web.tcp_pair import Peer, tcp_pair

from perdure.core.clock import SystemClock
from perdure.core.limits import RELAY_PAUSE_MS_MAX
from perdure.web.relay import Relay


class LoopClock(SystemClock):
    """The event loop's clock, so that the relay sees no pause other than ``paused_s``."""

    paused_s = 0.0

    def monotonic(self) -> float:
        return asyncio.get_running_loop().time() + self.paused_s


async def _join(relay: Relay, data: bytes = b"") -> tuple[Peer, Peer]:
    """Returns a service and a node whose connections are joined."""
    (near, service), (far, node) = await tcp_pair(), await tcp_pair()
    relay.join(near, 2, far, data)
    return service, node


def test_bytes_pass_in_both_directions_at_the_pace_of_the_reader() -> None:
    async def work() -> None:
        service, node = await _join(Relay(LoopClock()), b"first ")
        service.transport.pause_reading()
        content = bytes(range(256)) * (16 * MIB // 256)
        node.transport.write(content)
        service.transport.write(b"answer")
        await until(lambda: node.received == b"answer")
        assert node.transport.get_write_buffer_size() > 0, "the relay would keep all in memory"
        service.transport.resume_reading()
        await until(lambda: len(service.received) == len(content) + 6)
        assert service.received == b"first " + content
        node.transport.close()
        await service.is_lost.wait()

    run(work, steady=True)


def test_what_was_written_before_a_close_arrives() -> None:
    async def work() -> None:
        service, node = await _join(Relay(LoopClock()))
        node.transport.write(b"last words")
        node.transport.close()
        await service.is_lost.wait()
        assert (service.received, service.failure) == (b"last words", None)

    run(work, steady=True)


@pytest.mark.parametrize("is_node_first", [True, False])
def test_both_connections_end_together(is_node_first: bool) -> None:
    async def work() -> None:
        service, node = await _join(Relay(LoopClock()))
        ends = (node, service) if is_node_first else (service, node)
        ends[0].transport.abort()
        await ends[1].is_lost.wait()

    run(work, steady=True)


def test_nothing_from_before_a_pause_is_passed_on() -> None:
    """Another node may have taken over meanwhile, and a step would run twice."""

    async def work() -> None:
        clock = LoopClock()
        relay = Relay(clock)
        service, node = await _join(relay)
        idle_service, idle_node = await _join(relay)
        clock.paused_s = 2 * RELAY_PAUSE_MS_MAX / 1000
        node.transport.write(b"stale")
        await asyncio.gather(service.is_lost.wait(), node.is_lost.wait())
        assert not service.received
        await asyncio.sleep(RELAY_PAUSE_MS_MAX / 1000)  # until the relay has noted that it runs
        idle_node.transport.write(b"new")
        await until(lambda: idle_service.received == b"new")
        relay.close()
        await asyncio.gather(idle_node.is_lost.wait(), idle_service.is_lost.wait())

    run(work, steady=True)


def test_unread_data_from_before_a_pause_is_dropped() -> None:
    """The timer may run before the data is read."""

    async def work() -> None:
        clock = LoopClock()
        service, node = await _join(Relay(clock))
        service.transport.pause_reading()
        node.transport.write(bytes(16 * MIB))
        await until(lambda: node.transport.get_write_buffer_size() > 0)
        clock.paused_s = 2 * RELAY_PAUSE_MS_MAX / 1000
        await node.is_lost.wait()
        service.transport.resume_reading()
        await service.is_lost.wait()

    run(work, steady=True)
