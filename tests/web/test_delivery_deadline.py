"""The deadline for acknowledgements, on a simulated network."""

import asyncio
import socket
import struct
import sys
from functools import partial
from typing import Any

import pytest
from tests.simulation.harness.environment.loop import SimLoop
from tests.simulation.harness.environment.loop import run as simulate
from tests.simulation.harness.environment.ports import SimClock
from tests.web.loopback import Echo, origin_at, run, send_request, serving

from perdure.core.entropy import SystemEntropy
from perdure.web.codec_selection import make_client_codec
from perdure.web.connection_pool import HttpClient
from perdure.web.delivery_deadline import DeliveryDeadline
from perdure.web.socket_options import ack_silence

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's TCP_INFO")

LIMIT_MS = 500


class _Wire:
    """A transport and its socket. ``acknowledged_at``: when the peer acknowledges all sent data."""

    family = socket.AF_INET

    def __init__(
        self, loop: SimLoop, acknowledged_at: tuple[float, ...], round_trip: float = 0.0
    ) -> None:
        self._loop = loop
        self._acknowledged_at = acknowledged_at
        self._round_trip = round_trip
        self._sent_at = 0.0
        self.is_reset = False
        self.timed_out_at: float | None = None
        self.clock = SimClock(loop)
        self.delivery = DeliveryDeadline(self, LIMIT_MS, self._on_timeout, self.clock)

    def write(self) -> None:
        self._sent_at = self._loop.time()
        self.delivery.on_sent()

    def get_extra_info(self, name: str) -> Any:
        return self

    def setsockopt(self, level: int, option: int, value: bytes) -> None:
        assert option == socket.SO_LINGER
        self.is_reset = value == struct.pack("ii", 1, 0)

    def getsockopt(self, level: int, option: int, size: int) -> bytes:
        now = self._loop.time()
        last = max((at for at in self._acknowledged_at if at <= now), default=0.0)
        silence_ms, rtt_us = int((now - last) * 1e3), int(self._round_trip * 1e6)
        return struct.pack("=24xI28xI8xI", last < self._sent_at, silence_ms, rtt_us)

    def _on_timeout(self) -> None:
        assert self.is_reset, "otherwise the system keeps retransmitting"
        self.timed_out_at = self._loop.time()


def _simulate_timeout(
    writes: tuple[float, ...], acknowledged_at: tuple[float, ...], round_trip: float = 0.0
) -> float | None:
    async def main(loop: SimLoop) -> float | None:
        wire = _Wire(loop, acknowledged_at, round_trip)
        for at in writes:
            await asyncio.sleep(at - loop.time())
            wire.write()
        await asyncio.sleep(10.0)
        wire.delivery.stop()
        return wire.timed_out_at

    return simulate(1, main)


@pytest.mark.parametrize("at", [1.0, 1.03, 1.049])
def test_unacknowledged_data_resets_the_connection_in_time(at: float) -> None:
    timed_out_at = _simulate_timeout((at,), ())
    assert timed_out_at is not None
    assert 0.4 <= timed_out_at - at <= LIMIT_MS / 1000


def test_data_sent_after_an_acknowledgement_has_its_own_deadline() -> None:
    timed_out_at = _simulate_timeout((1.0, 1.3), (1.05,))
    assert timed_out_at is not None
    assert 0.35 <= timed_out_at - 1.3 <= LIMIT_MS / 1000


@pytest.mark.parametrize(
    ("writes", "acknowledged_at"),
    [
        ((1.0,), (1.2,)),
        ((1.0,), (1.39,)),
        ((1.0, 5.0), (1.001, 5.3)),
        (tuple(1 + n / 10 for n in range(30)), tuple(1.05 + n / 3 for n in range(12))),
    ],
    ids=["at once", "just in time", "after a long silence", "always data in flight"],
)
def test_peer_that_acknowledges_keeps_the_connection(
    writes: tuple[float, ...], acknowledged_at: tuple[float, ...]
) -> None:
    assert _simulate_timeout(writes, acknowledged_at) is None


@pytest.mark.parametrize("is_confirmed", [True, False])
def test_close_delivers_last_bytes_unless_earlier_ones_are_unacknowledged(
    is_confirmed: bool,
) -> None:
    async def main(loop: SimLoop) -> None:
        wire = _Wire(loop, (1.1,) if is_confirmed else ())
        assert wire.is_reset, "also if the process is killed"
        await asyncio.sleep(1.0)
        wire.write()
        await asyncio.sleep(0.2)
        wire.delivery.on_close()
        assert wire.is_reset is not is_confirmed
        wire.delivery.stop()

    simulate(1, main)


@pytest.mark.parametrize("is_confirmed", [True, False])
def test_data_from_before_a_suspension_is_not_sent_again(is_confirmed: bool) -> None:
    """The system's own times stand still in suspension, like the loop's."""

    async def main(loop: SimLoop) -> None:
        wire = _Wire(loop, (1.001,) if is_confirmed else ())
        await asyncio.sleep(1.0)
        wire.write()
        await asyncio.sleep(0.01)
        wire.clock.spent = 3600.0
        await asyncio.sleep(0.1)
        assert (wire.timed_out_at is None) is is_confirmed
        wire.delivery.stop()

    simulate(1, main)


def test_distant_peers_have_more_time() -> None:
    assert _simulate_timeout((1.0,), (1.6,), round_trip=0.5) is None


def test_real_socket_reports_that_all_data_is_acknowledged() -> None:
    async def work() -> None:
        client = HttpClient(partial(make_client_codec, "zttp"), SystemEntropy())
        async with serving(Echo()) as (_, port):
            await send_request(client, origin_at(port, "HTTP/1.1"), b"body").done.wait()
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            assert ack_silence(writer.transport) is None
            writer.close()
            await writer.wait_closed()
            assert reader.at_eof()
        client.close()

    run(work)
