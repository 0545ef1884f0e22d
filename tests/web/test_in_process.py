"""A client that calls an application of its own process."""

import asyncio

from tests.support.polling import until
from tests.web.conversation import Conversation
from tests.web.loopback import MIB, Echo, Listener, http_client, origin_at, run, send_request

from perdure.core.limits import STREAM_PENDING_BYTES_HIGH
from perdure.web.exchange import Exchange
from perdure.web.in_process import InProcessServer


def _open(server: InProcessServer, listener: Listener) -> None:
    listener.stream = server.open("POST", "/talk", [], listener)


def test_client_finds_applications_by_host() -> None:
    async def work() -> None:
        async with http_client(in_process={"127.0.0.1": InProcessServer(Echo(MIB))}) as client:
            small = send_request(client, origin_at(1), b"x" * 10)
            large = send_request(client, origin_at(1), b"x" * (MIB + 1))
            await small.done.wait()
            await large.done.wait()
            assert (small.status, small.body) == (200, b"x" * 10)
            assert (large.status, large.body) == (413, b"grown")

    run(work)


def test_both_sides_send_in_turns_and_wait_for_each_other() -> None:
    async def work() -> None:
        conversation = Conversation()
        listener = Listener(is_consuming=False)
        _open(InProcessServer(Echo(), conversation.on_head), listener)
        piece = bytes(STREAM_PENDING_BYTES_HIGH)
        listener.stream.write(piece)
        assert not listener.stream.is_writable()
        await until(lambda: listener.writable_count == 1 and len(listener.body) == len(piece))
        exchange = conversation.exchange
        assert exchange is not None and not exchange.is_writable
        writable = asyncio.Event()
        exchange.on_writable = writable.set
        listener.stream.consumed(len(listener.body))
        await writable.wait()
        listener.stream.end()
        await listener.done.wait()
        assert listener.is_ended and listener.body == piece

    run(work)


def test_either_side_can_give_up() -> None:
    async def work() -> None:
        exchanges = list[Exchange]()
        lost = asyncio.Event()

        def on_head(exchange: Exchange) -> None:
            exchange.begin(200, [])
            exchange.stream_body(lambda _: exchange.abort(), lambda: None)
            exchange.on_disconnect = lost.set
            exchanges.append(exchange)

        server = InProcessServer(Echo(), on_head)
        first, second = Listener(), Listener()
        _open(server, first)
        first.stream.write(b"give up")
        await first.done.wait()
        assert first.failure is not None and first.failure.kind == "lost"
        _open(server, second)
        second.stream.reset()
        await lost.wait()
        assert exchanges[1].is_finished and not second.done.is_set()

    run(work)
