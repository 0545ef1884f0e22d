"""Requests with large heads: one limit for both versions of HTTP, and a response that names it."""

import json

import pytest
from tests.web.codec_pair import CODECS, VERSIONS
from tests.web.loopback import Echo, Listener, connect, http_client, origin_at, run, serving

from perdure.core.limits import HEADER_LIST_BYTES_MAX
from perdure.web.codec_interface import (
    Body,
    End,
    Event,
    HandOver,
    Headers,
    RequestHead,
    ResponseHead,
)
from perdure.web.codec_selection import make_client_codec, make_server_codec
from perdure.web.connection_pool import HttpClient
from perdure.web.request_stream import Origin

over_server_codecs = pytest.mark.parametrize("codec", CODECS)
over_versions = pytest.mark.parametrize("version", VERSIONS)

LARGE: dict[str, Headers] = {
    "long line": [(b"cookie", b"a" * 20_000)],
    "longest line": [(b"cookie", b"a" * 64_000)],
    "many lines": [(b"x-%d" % number, b"a") for number in range(500)],
}


async def _send(client: HttpClient, origin: Origin, headers: Headers, body: bytes) -> Listener:
    listener = Listener()
    listener.stream = client.open(origin, "POST", "/echo", headers, listener)
    listener.stream.write(body)
    listener.stream.end()
    await listener.done.wait()
    return listener


@over_server_codecs
@over_versions
@pytest.mark.parametrize("headers", LARGE.values(), ids=LARGE)
def test_large_head_is_accepted(codec: str, version: str, headers: Headers) -> None:
    async def work() -> None:
        app = Echo()
        async with serving(app, codec) as (server, port), http_client() as client:
            for sent in ([], headers, [], headers):
                answer = await _send(client, origin_at(port, version), sent, b"body")
                assert (answer.status, answer.body) == (200, b"body")
                assert set(sent) <= set(app.exchanges[-1].headers)
            assert server.statistics().accepted == 1

    run(work)


@pytest.mark.slow
@over_server_codecs
@over_versions
def test_response_names_the_limit(codec: str, version: str) -> None:
    async def work() -> None:
        async with serving(Echo(), codec) as (_, port):
            reader, writer = await connect(port)
            client = make_client_codec(codec, version, False)
            client.start()
            # Over HTTP/2, the client doesn't know the limit yet.
            client.end(client.open(b"POST", b"/", b"a", [(b"cookie", b"a" * 70_000)]))
            writer.write(client.output())
            events: list[Event] = []
            while not any(isinstance(event, End) for event in events):
                events += client.receive(await reader.read(65_536))
            (head,) = [event for event in events if isinstance(event, ResponseHead)]
            assert head.status == 431
            body = b"".join(event.data for event in events if isinstance(event, Body))
            assert str(HEADER_LIST_BYTES_MAX) in json.loads(body)["message"]

    run(work)


# --- HTTP/1 only: where does the large head begin? ----------------------------------------------

LARGE_REQUEST = b"GET /large HTTP/1.1\r\nhost: a\r\nx: %b\r\n\r\n" % (b"y" * 20_000)
BEFORE = {
    "no body": b"GET /small HTTP/1.1\r\nhost: a\r\n\r\n",
    "counted body": b"POST /small HTTP/1.1\r\nhost: a\r\ncontent-length: 5\r\n\r\n\r\nabc",
    "chunks": (
        b"POST /small HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n"
        b"5\r\nhello\r\n0\r\n\r\n"
    ),
}


def _serve(chunks: list[bytes]) -> list[bytes]:
    """Returns the targets of the requests in ``chunks``; responds before the next chunk."""
    codec = make_server_codec("zttp", "HTTP/1.1")
    targets: list[bytes] = []
    for chunk in chunks:
        events: list[Event] = codec.receive(chunk)
        while events:
            last = events[-1]
            targets += [event.target for event in events if isinstance(event, RequestHead)]
            if isinstance(last, HandOver):
                codec = last.codec
                events = codec.receive(last.data)
            elif isinstance(last, End):
                events = codec.respond(last.stream, 200, [(b"content-length", b"0")], b"")
            else:
                assert isinstance(last, RequestHead | Body), last
                break
    return targets


@pytest.mark.parametrize("before", BEFORE.values(), ids=BEFORE)
def test_large_head_after_another_request(before: bytes) -> None:
    for cut in (1, 100, 16_500, len(LARGE_REQUEST) - 1):
        large = [LARGE_REQUEST[:cut], LARGE_REQUEST[cut:]]
        assert _serve([before, *large, before]) == [b"/small", b"/large", b"/small"]
        assert _serve([before[:-1], before[-1:], *large]) == [b"/small", b"/large"]


@pytest.mark.parametrize("before", BEFORE.values(), ids=BEFORE)
def test_large_head_that_began_in_earlier_data_is_refused(before: bytes) -> None:
    """The parser has part of it; the rest alone could be taken for another request."""
    hidden = b"GET /hidden HTTP/1.1\r\nhost: a\r\nx: %b\r\n\r\n" % (b"y" * 20_000)
    codec = make_server_codec("zttp", "HTTP/1.1")
    events = codec.receive(before + b"GET /large HTTP/1.1\r\nhost: a\r\nz: ")
    last = events[-1]
    assert isinstance(last, End)
    assert not codec.respond(last.stream, 200, [(b"content-length", b"0")], b"")
    assert [event.status for event in codec.receive(hidden)] == [431]
