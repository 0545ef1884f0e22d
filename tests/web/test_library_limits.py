"""Our use of the HTTP/2 libraries stays within their limits. DESIGN.md lists them."""

import asyncio

import h2.config
import h2.connection
import pytest
from tests.web.codec_pair import CODECS, CodecPair, codec_pair
from tests.web.loopback import Echo, Listener, http_client, origin_at, run, serving

from perdure.core.limits import RESETS_PER_CONNECTION_MAX, STREAMS_BEFORE_SETTINGS_MAX
from perdure.web import h2_codec, zttp_http2
from perdure.web.codec_interface import Broken, Headers, RequestHead, ResponseHead
from perdure.web.codec_selection import make_client_codec, make_server_codec

over_codecs = pytest.mark.parametrize("codec", CODECS)
ZTTP_RESETS_MAX = 256
LARGE_HEADERS = [(b"x-%d" % number, b"y" * 4000) for number in range(20)]


@over_codecs
@pytest.mark.slow
def test_client_counts_resets_that_follow_complete_responses(
    codec: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (h2_codec, zttp_http2):  # Other servers don't retire the connection.
        monkeypatch.setattr(module, "RESETS_PER_CONNECTION_MAX", 1_000_000)

    async def work() -> None:
        async with serving(Echo(body_bytes_max=0)) as (_, port), http_client(codec) as client:

            async def get_refused() -> None:
                for _ in range(12):
                    listener = Listener()
                    headers = [(b"content-length", b"1")]
                    listener.stream = client.open(origin_at(port), "POST", "/", headers, listener)
                    await listener.done.wait()
                    assert (listener.status, listener.failure) == (413, None)

            await asyncio.gather(*(get_refused() for _ in range(50)))
            assert client.statistics().connected > 2

    run(work)


@over_codecs
@pytest.mark.parametrize("is_aborted", [False, True])
def test_server_counts_the_resets_that_it_sends(codec: str, is_aborted: bool) -> None:
    """A worker opens a spare connection based on this count, before the node retires this one."""
    pair = codec_pair("zttp", codec, "HTTP/2.0")
    for count in range(RESETS_PER_CONNECTION_MAX):
        assert pair.server.reset_count == count
        stream = pair.client.open(b"POST", b"/", b"a", [])
        pair.settle()
        if is_aborted:
            pair.server.abort_response(stream)
        else:
            pair.respond(stream, status=404)
        pair.client.send(stream, b"This crosses the reset, and prompts another one.")
        pair.settle()
    assert not pair.client.is_reusable()


def reset_frame(stream: int) -> bytes:
    return b"\x00\x00\x04\x03\x00" + stream.to_bytes(4) + bytes(4)


def test_client_can_end_a_request_whose_reset_exceeded_the_limit() -> None:
    client = codec_pair("zttp", "zttp", "HTTP/2.0").client
    for _ in range(ZTTP_RESETS_MAX + 1):
        stream = client.open(b"POST", b"/", b"a", [])
        events = client.receive(reset_frame(stream))
    assert isinstance(events[-1], Broken)
    client.end(stream)


def test_server_can_respond_to_a_request_whose_reset_exceeded_the_limit() -> None:
    pair = codec_pair("zttp", "zttp", "HTTP/2.0")
    for _ in range(ZTTP_RESETS_MAX + 1):
        stream = pair.client.open(b"POST", b"/", b"a", [])
        pair.client.reset(stream)
        events = pair.server.receive(pair.client.output())
    assert isinstance(events[0], RequestHead)
    assert isinstance(events[-1], Broken)
    pair.server.begin(stream, 200, [])
    pair.server.end(stream)


@over_codecs
def test_lower_stream_limit_spares_requests_that_were_sent_before_it_was_known(codec: str) -> None:
    client = make_client_codec(codec, "HTTP/2.0", False)
    server = make_server_codec(codec, "HTTP/2.0", streams_max=16)
    client.start()
    server.start()
    while client.can_open():
        client.open(b"POST", b"/", b"a", [])
    events = server.receive(client.output())
    assert [type(event) for event in events] == [RequestHead] * STREAMS_BEFORE_SETTINGS_MAX
    client.receive(server.output())
    assert client.streams_max == 16


@over_codecs
def test_client_forbids_pushed_responses(codec: str) -> None:
    client = make_client_codec(codec, "HTTP/2.0", False)
    client.start()
    server = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
    server.receive_data(client.output())
    assert not server.remote_settings.enable_push


@over_codecs
@pytest.mark.parametrize(
    "header", [(b"host", b"other"), (b"te", b"gzip"), (b":path", b"/"), (b"", b"x")]
)
def test_forbidden_header_fails_only_its_request(codec: str, header: tuple[bytes, bytes]) -> None:
    pair = codec_pair(codec, codec, "HTTP/2.0")
    headers: Headers = [(b"x-shared", b"value")]
    with pytest.raises(ValueError):
        pair.request(headers=[*headers, header])
    stream = pair.request(headers=headers)
    pair.settle()
    assert headers[0] in pair.requests[stream].head.headers


def unintroduced_pair() -> CodecPair:
    """Returns a pair whose client ignores the server's header size limit."""
    pair = codec_pair("zttp", "hyper", "HTTP/2.0")
    pair.client._header_list_bytes_max = None
    return pair


def test_oversized_request_that_arrives_with_its_end_is_forgotten() -> None:
    pair = unintroduced_pair()
    stream = pair.request(headers=LARGE_HEADERS)
    pair.settle()
    head = pair.responses[stream].head
    assert isinstance(head, ResponseHead)
    assert head.status == 431
    pair.server.shut_down()
    pair.settle()
    assert pair.server.is_closing()


def test_oversized_request_that_arrives_with_its_reset_is_ignored() -> None:
    pair = unintroduced_pair()
    pair.client.reset(pair.request(headers=LARGE_HEADERS))
    stream = pair.request()
    pair.settle()
    assert pair.requests[stream].is_ended


@over_codecs
def test_late_request_that_arrives_with_its_reset_is_ignored(codec: str) -> None:
    pair = codec_pair("zttp", codec, "HTTP/2.0")
    pair.server.shut_down()
    pair.to_client()
    pair.to_server()
    pair.client.reset(pair.request())
    pair.settle()
    assert pair.server.is_closing()


@over_codecs
def test_broken_connection_can_still_be_pinged_and_reset(codec: str) -> None:
    client = codec_pair(codec, codec, "HTTP/2.0").client
    stream = client.open(b"POST", b"/", b"a", [])
    assert isinstance(client.receive(b"\x00\x00\x01\x06" + bytes(6))[-1], Broken)
    client.ping()
    client.reset(stream)
