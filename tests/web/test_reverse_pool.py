"""Requests to processes that have opened the connections: which one gets them, and who is there."""

import asyncio
import sys
from functools import partial
from unittest.mock import patch

import pytest
from tests.support.polling import until
from tests.support.worker_origin import ORIGIN
from tests.web.loopback import Echo, http_client, run, send_request
from tests.web.tcp_pair import tcp_pair

from perdure.core.clock import SystemClock
from perdure.web import reverse_pool
from perdure.web.client_connection import ClientConnection
from perdure.web.client_limits import ClientLimits
from perdure.web.codec_selection import make_server_codec
from perdure.web.connection_pool import HttpClient
from perdure.web.reverse_pool import Arrival, WorkerPresence
from perdure.web.server import HttpServer


class Process:
    """A process that connects to a client, and serves its requests."""

    def __init__(self, arrival: Arrival) -> None:
        self.arrival = arrival
        self.app = Echo(is_deferred=True)
        self.server = HttpServer(self.app, partial(make_server_codec, "zttp"), SystemClock())

    async def connect(self, client: HttpClient) -> None:
        here, there = await tcp_pair()
        self.server.serve(there.transport, b"")
        client.take(ORIGIN, self.arrival, here)
        await asyncio.sleep(0)  # the pool announces the process in the next iteration


def test_processes_of_other_nodes_are_used_while_there_are_no_others() -> None:
    async def work() -> None:
        one, two = Process(Arrival("one")), Process(Arrival("two"))
        reserve = Process(Arrival("three", is_relayed=True, is_reserve=True))
        async with http_client() as client:
            seen = list[WorkerPresence]()
            client.on_workers_changed = lambda origin, now: seen.append(now)
            for process in (reserve, one, two):
                await process.connect(client)
            assert seen == [
                WorkerPresence(1, is_reserve=True),
                WorkerPresence(1),
                WorkerPresence(2),
            ]
            for _ in range(6):
                send_request(client, ORIGIN)
            await until(lambda: len(one.app.exchanges) == len(two.app.exchanges) == 3)
            assert not reserve.app.exchanges
            for process in (one, two):
                await process.server.aclose(0)
            await until(lambda: seen[-1].is_reserve)
            answer = send_request(client, ORIGIN)
            await until(lambda: bool(reserve.app.exchanges))
            reserve.app.respond(reserve.app.exchanges[0])
            await answer.done.wait()
            assert answer.status == 200
            next(iter(reserve.server.connections)).abort()
            await until(lambda: seen[-1] == WorkerPresence(0, is_lost=True))

    run(work)


def test_processes_in_other_zones_are_used_while_there_are_no_others() -> None:
    async def work() -> None:
        near, distant = Process(Arrival("near")), Process(Arrival("distant", is_distant=True))
        async with http_client() as client:
            await distant.connect(client)
            send_request(client, ORIGIN)
            await until(lambda: len(distant.app.exchanges) == 1)
            await near.connect(client)
            for _ in range(4):
                send_request(client, ORIGIN)
            await until(lambda: len(near.app.exchanges) == 4)
            for process in (near, distant):
                await process.server.aclose(0)

    run(work)


def test_requests_are_balanced_without_comparing_all_processes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(reverse_pool, "WORKERS_COMPARED_MAX", 2)

    async def work() -> None:
        near = [Process(Arrival(f"near-{number}")) for number in range(12)]
        distant = Process(Arrival("distant", is_distant=True))
        can_open = ClientConnection.can_open
        async with http_client() as client:
            for process in (distant, *near):
                await process.connect(client)
            with patch.object(ClientConnection, "can_open", autospec=True) as checks:
                checks.side_effect = can_open
                for _ in range(36):
                    send_request(client, ORIGIN)
            assert checks.call_count <= 36 * 3
            await until(lambda: sum(len(each.app.exchanges) for each in near) == 36)
            assert {len(each.app.exchanges) for each in near} <= {2, 3, 4}
            for process in (distant, *near):
                await process.server.aclose(0)

    run(work)


def test_pings_continue_while_a_long_timeout_is_pending(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reverse_pool, "CONNECTED_PING_MS", 5)

    async def work() -> None:
        process = Process(Arrival("one"))
        async with http_client(limits=ClientLimits(keep_alive_timeout_ms=600_000)) as client:
            await process.connect(client)
            (connection,) = process.server.connections
            await until(lambda: connection.read_count > 10)
            await process.server.aclose(0)

    run(work)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports acknowledgements")
def test_silent_connection_is_dropped_once_its_worker_has_reconnected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(reverse_pool, "CONNECTED_PING_MS", 200)
    monkeypatch.setattr(reverse_pool, "OVERDUE_PING_MS", 5)

    async def work() -> None:
        process = Process(Arrival("one"))
        async with http_client(limits=ClientLimits(keep_alive_timeout_ms=500)) as client:
            here, relay = await tcp_pair()  # acknowledges everything, and forwards nothing
            silent = client.take(ORIGIN, process.arrival, here)
            answer = send_request(client, ORIGIN)
            await until(lambda: not silent.is_responsive)
            assert not answer.done.is_set()
            await process.connect(client)
            await answer.done.wait()
            assert "gone silent" in answer.failure.message
            await relay.is_lost.wait()
            await process.server.aclose(0)

    run(work, steady=True)
