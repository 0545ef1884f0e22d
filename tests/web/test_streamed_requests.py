"""Requests whose body reaches the application in pieces, with all pairs of HTTP/2 codecs."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from functools import partial

import pytest
from tests.support.polling import until
from tests.web.codec_pair import CODECS
from tests.web.conversation import TRAILERS, Conversation
from tests.web.loopback import Echo, Listener, http_client, origin_at, run

from perdure.core.clock import SystemClock
from perdure.core.limits import RECEIVE_PENDING_BYTES_HIGH
from perdure.web.codec_selection import make_server_codec
from perdure.web.request_stream import RequestStream
from perdure.web.server import HttpServer

_LATER_BYTES = 16 * 1024 * 1024
over_codecs = pytest.mark.parametrize(
    ("client", "server"), [(client, server) for client in CODECS for server in CODECS]
)


@asynccontextmanager
async def _serving(conversation: Conversation, codec: str) -> AsyncGenerator[int]:
    """Serves the conversation; yields the port."""
    make_codec = partial(make_server_codec, codec)
    server = HttpServer(Echo(), make_codec, SystemClock(), on_head=conversation.on_head)
    port = await server.listen("127.0.0.1", 0)
    try:
        yield port
    finally:
        await server.aclose(0)


def _open(client, port: int, listener: Listener) -> RequestStream:
    listener.stream = client.open(origin_at(port, "HTTP/2.0"), "POST", "/talk", [], listener)
    return listener.stream


@over_codecs
def test_both_sides_send_in_turns(client: str, server: str) -> None:
    async def work() -> None:
        conversation = Conversation()
        async with _serving(conversation, server) as port, http_client(client) as http:
            listener = Listener()
            stream = _open(http, port, listener)
            for number in range(1, 4):
                stream.write(b"%d" % number)
                await until(lambda number=number: len(listener.body) == number)
            assert listener.body == b"123" and not listener.is_ended
            stream.end()
            await listener.done.wait()
            assert listener.is_ended and list(stream.trailers) == TRAILERS

    run(work)


@pytest.mark.slow
@over_codecs
def test_slow_application_pauses_the_client(client: str, server: str) -> None:
    async def work() -> None:
        conversation = Conversation(is_consuming=False)
        async with _serving(conversation, server) as port, http_client(client) as http:
            stream = _open(http, port, Listener())
            stream.write(b"begin")
            await until(lambda: conversation.received > 0)
            sent, piece = len(b"begin"), bytes(64 * 1024)
            while conversation.received <= RECEIVE_PENDING_BYTES_HIGH:
                stream.write(piece)
                sent += len(piece)
                await asyncio.sleep(0)
            stream.write(bytes(_LATER_BYTES))
            total = sent + _LATER_BYTES
            assert conversation.received < total
            assert conversation.exchange is not None
            conversation.is_consuming = True
            conversation.exchange.consumed(conversation.received)
            await until(lambda: conversation.received == total)

    run(work)
