"""One test suite for all pairs of codecs: the behavior that HTTP/1.1 and HTTP/2 share."""

from itertools import cycle

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.web.codec_pair import CODECS, VERSIONS, codec_pair, split_by

from perdure.web.codec_interface import (
    Body,
    Broken,
    End,
    Event,
    HandOver,
    RequestHead,
    ResponseHead,
)
from perdure.web.codec_selection import make_client_codec, make_server_codec
from perdure.web.error_responses import HEAD_TOO_LARGE

PAIRS = [(client, server) for client in CODECS for server in CODECS]
BODIES = st.lists(st.binary(max_size=300), min_size=1, max_size=6)
SPLITS = st.lists(st.integers(1, 400), min_size=1, max_size=20)

over_all = pytest.mark.parametrize(
    ("client", "server", "version"),
    [(client, server, version) for client, server in PAIRS for version in VERSIONS],
)
over_server_codecs = pytest.mark.parametrize("server", CODECS)
over_client_codecs = pytest.mark.parametrize("client", CODECS)


@over_all
@settings(max_examples=40)
@given(bodies=BODIES, sizes=SPLITS)
def test_exchanges_with_bytes_split_anywhere(
    client: str, server: str, version: str, bodies: list[bytes], sizes: list[int]
) -> None:
    pair = codec_pair(client, server, version, split_by(cycle(sizes)))
    for number, body in enumerate(bodies):
        stream = pair.request(body, [(b"x-number", str(number).encode())])
        pair.settle()
        request = pair.requests[stream]
        assert isinstance(request.head, RequestHead)
        assert (request.head.method, request.head.target) == (b"POST", b"/path?q=1")
        assert (b"x-number", str(number).encode()) in request.head.headers
        assert (b"host", b"origin.test:80") in request.head.headers
        assert bytes(request.body) == body
        assert request.is_ended
        pair.respond(stream, body[::-1], 400 + number)
        pair.settle()
        response = pair.responses[stream]
        assert isinstance(response.head, ResponseHead)
        assert response.head.status == 400 + number
        assert (b"content-length", str(len(body)).encode()) in response.head.headers
        assert bytes(response.body) == body[::-1]
        assert response.is_ended
        assert pair.client.can_open()
        assert pair.client.is_reusable()


@over_all
def test_connection_is_reused_for_many_requests(client: str, server: str, version: str) -> None:
    pair = codec_pair(client, server, version)
    for _ in range(300):
        stream = pair.request(b"question")
        pair.settle()
        pair.respond(stream, b"answer")
        pair.settle()
        assert pair.responses[stream].is_ended
    assert not pair.server.is_closing()


@over_all
def test_expect_100_continue(client: str, server: str, version: str) -> None:
    pair = codec_pair(client, server, version)
    stream = pair.client.open(b"POST", b"/", b"a", [(b"expect", b"100-continue")])
    pair.settle()
    head = pair.requests[stream].head
    assert isinstance(head, RequestHead)
    assert head.expects_continue
    pair.server.send_continue(stream)
    pair.settle()
    assert stream not in pair.responses, "interim responses are not reported"
    pair.client.send(stream, b"body")
    pair.client.end(stream)
    pair.settle()
    pair.respond(stream, b"ok")
    pair.settle()
    assert bytes(pair.requests[stream].body) == b"body"
    assert bytes(pair.responses[stream].body) == b"ok"


@over_all
def test_response_to_head_has_no_body(client: str, server: str, version: str) -> None:
    pair = codec_pair(client, server, version)
    stream = pair.request(method=b"HEAD")
    pair.settle()
    length = [(b"content-length", b"5")]
    body = b"" if version == "HTTP/2.0" else b"hello"
    pair.add_requests(pair.server.respond(stream, 200, length, body))
    pair.settle()
    assert pair.responses[stream].is_ended
    assert not pair.responses[stream].body
    assert pair.client.can_open()


@over_all
def test_early_response_drops_the_rest_of_the_request(
    client: str, server: str, version: str
) -> None:
    pair = codec_pair(client, server, version)
    stream = pair.client.open(b"POST", b"/", b"a", [])
    pair.client.send(stream, b"part")
    pair.settle()
    pair.respond(stream, b"no more", 413)
    pair.to_client()
    response = pair.responses[stream]
    assert response.is_ended
    assert bytes(response.body) == b"no more"
    is_http1 = version == "HTTP/1.1"
    assert pair.server.is_closing() == is_http1
    assert pair.client.is_reusable() == (not is_http1)


@over_all
def test_header_injection_is_refused_by_both_sides(client: str, server: str, version: str) -> None:
    pair = codec_pair(client, server, version)
    with pytest.raises(ValueError, match=r"\w"):
        pair.client.open(b"GET", b"/", b"a", [(b"x", b"y\r\nz: 1")])
    stream = pair.request(b"")
    pair.settle()
    with pytest.raises(ValueError, match=r"\w"):
        pair.server.respond(stream, 200, [(b"x", b"y\r\nz: 1")], b"")
    pair.respond(stream, b"still works")
    pair.settle()
    assert bytes(pair.responses[stream].body) == b"still works"


@pytest.mark.parametrize("codec", ["zttp", "hyper"])
def test_invalid_http1_target_raises_value_error(codec):
    pair = codec_pair(codec, codec, "HTTP/1.1")
    with pytest.raises(ValueError, match=r"\w"):
        pair.client.open(b"GET", b"/a b", b"a", [])


@over_all
def test_reset_stream_ends_on_the_other_side(client: str, server: str, version: str) -> None:
    pair = codec_pair(client, server, version)
    stream = pair.client.open(b"POST", b"/", b"a", [])
    pair.settle()
    pair.client.reset(stream)
    assert pair.client.pending_bytes(stream) == 0
    pair.settle()
    if version == "HTTP/2.0":
        assert pair.requests[stream].reset_code == 8
        assert pair.client.can_open()
        assert pair.server.respond(stream, 200, [], b"late") == []
        assert pair.server.unsent_bytes() == 0
    else:
        assert not pair.client.is_reusable()


@over_all
def test_shutdown_completes_open_streams(client: str, server: str, version: str) -> None:
    pair = codec_pair(client, server, version)
    stream = pair.request(b"open")
    pair.settle()
    pair.server.shut_down()
    pair.settle()
    assert not pair.server.is_closing()
    pair.respond(stream, b"x" * 100_000)
    pair.settle()
    assert pair.responses[stream].is_ended
    assert pair.server.is_closing()
    assert not pair.client.is_reusable()


@over_server_codecs
@pytest.mark.parametrize("version", VERSIONS)
@settings(max_examples=150)
@given(garbage=st.binary(max_size=400), sizes=SPLITS)
@pytest.mark.slow
def test_garbage_gives_one_broken_event_in_server_codecs(
    server: str, version: str, garbage: bytes, sizes: list[int]
) -> None:
    codec = make_server_codec(server, version)
    codec.start()
    valid = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00"
    data = (valid if version == "HTTP/2.0" else b"POST / HTTP/1.1\r\nhost: a\r\n") + garbage
    events: list[Event] = []
    for chunk in [*split_by(cycle(sizes))(data), b""]:
        events += codec.receive(chunk)
        if any(isinstance(event, Broken) for event in events):
            break
    codec.output()
    for event in events[:-1]:
        assert not isinstance(event, Broken), "no event follows Broken"


@over_client_codecs
@pytest.mark.parametrize("version", VERSIONS)
@settings(max_examples=150)
@given(garbage=st.binary(max_size=400), sizes=SPLITS)
def test_garbage_gives_one_broken_event_in_client_codecs(
    client: str, version: str, garbage: bytes, sizes: list[int]
) -> None:
    codec = make_client_codec(client, version, False)
    codec.start()
    codec.open(b"POST", b"/", b"a", [])
    settings_frame = b"\x00\x00\x00\x04\x00\x00\x00\x00\x00"
    data = (settings_frame if version == "HTTP/2.0" else b"HTTP/1.1 200 OK\r\n") + garbage
    events: list[Event] = []
    for chunk in [*split_by(cycle(sizes))(data), b""]:
        events += codec.receive(chunk)
        if any(isinstance(event, Broken) for event in events):
            break
    codec.output()
    for event in events[:-1]:
        assert not isinstance(event, Broken), "no event follows Broken"


# --- HTTP/1 only --------------------------------------------------------------------------------


def _served(server: str, data: bytes) -> tuple[list[Event], bytes]:
    """Responds to each request with its own body; returns the events and the output."""
    codec = make_server_codec(server, "HTTP/1.1")
    codec.start()
    seen: list[Event] = []
    events = codec.receive(data)
    while events:
        seen += events
        stream = next((event.stream for event in events if isinstance(event, End)), None)
        if stream is None:
            break
        body = b"".join(e.data for e in seen if isinstance(e, Body) and e.stream == stream)
        events = codec.respond(stream, 200, [(b"content-length", b"%d" % len(body))], body)
    return seen, codec.output()


@over_server_codecs
def test_pipelined_requests_are_returned_one_at_a_time(server: str) -> None:
    request = b"POST /%d HTTP/1.1\r\nhost: a\r\ncontent-length: 1\r\n\r\n%d"
    events, output = _served(server, b"".join(request % (n, n) for n in range(5)))
    heads = [event.target for event in events if isinstance(event, RequestHead)]
    assert heads == [b"/0", b"/1", b"/2", b"/3", b"/4"]
    assert output.count(b"HTTP/1.1 200") == 5
    assert [output.index(b"\r\n\r\n%d" % n) for n in range(5)] == sorted(
        output.index(b"\r\n\r\n%d" % n) for n in range(5)
    )


@over_server_codecs
def test_request_before_garbage_is_served(server: str) -> None:
    data = b"GET /good HTTP/1.1\r\nhost: a\r\n\r\n\x00\x01\x02 garbage\r\n\r\n"
    events, output = _served(server, data)
    assert output.startswith(b"HTTP/1.1 200")
    assert isinstance(events[-1], Broken)


@over_server_codecs
@pytest.mark.parametrize("size", [1, 2, 7, 1_000])
def test_empty_lines_between_requests_are_ignored(server: str, size: int) -> None:
    """Clients that print a body with an end of line send one too many."""
    codec = make_server_codec(server, "HTTP/1.1")
    line = b"\r\n"
    post = b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nhi"
    get = b"GET / HTTP/1.1\r\nhost: a\r\n\r\n"
    for data in (line + get, post + line, post, line, get, post + line, get + line, get, post):
        events: list[Event] = []
        for start in range(0, len(data), size):
            events += codec.receive(data[start : start + size])
        if data == line:
            assert not events
            continue
        assert isinstance(events[0], RequestHead)
        assert isinstance(events[-1], End)
        codec.respond(events[-1].stream, 200, [(b"content-length", b"0")], b"")
        assert codec.output().count(b"HTTP/1.1 200") == 1


@over_server_codecs
def test_chunked_body_arrives_without_its_framing(server: str) -> None:
    data = (
        b"POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n"
        b"3\r\nabc\r\n5;ext=1\r\ndefgh\r\n0\r\ntrailer: 1\r\n\r\n"
    )
    events, _ = _served(server, data)
    assert b"".join(event.data for event in events if isinstance(event, Body)) == b"abcdefgh"


@over_server_codecs
@pytest.mark.parametrize(
    "data",
    [
        b"POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\nzz\r\n",
        b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\n",
        b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 1\r\ntransfer-encoding: chunked\r\n\r\n",
        b"GET / HTTP/1.1\r\n\r\n",
        b"\x00\x01\x02\x03\r\n\r\n",
        b"GET / HTTP/1.1\r\nhost: a\r\nno colon\r\n\r\n",
    ],
    ids=["chunk", "two lengths", "length and chunks", "no host", "binary", "no colon"],
)
def test_malformed_request_is_reported_with_status_400(server: str, data: bytes) -> None:
    events, _ = _served(server, data)
    assert isinstance(events[-1], Broken)
    assert events[-1].status == 400


@over_server_codecs
def test_endless_request_head_is_reported_with_status_431(server: str) -> None:
    codec = make_server_codec(server, "HTTP/1.1")
    events = codec.receive(b"GET / HTTP/1.1\r\nhost: a\r\n")
    for _ in range(100):
        events = codec.receive(b"x: " + b"y" * 4000 + b"\r\n")
        if events and isinstance(events[-1], HandOver):
            codec, data = events[-1].codec, events[-1].data
            events = codec.receive(data)
        if events:
            break
    assert events == [HEAD_TOO_LARGE]


@over_server_codecs
def test_connection_closes_after_an_http10_response(server: str) -> None:
    codec = make_server_codec(server, "HTTP/1.1")
    events = codec.receive(b"GET / HTTP/1.0\r\n\r\n")
    assert isinstance(events[-1], End)
    codec.respond(events[-1].stream, 200, [(b"content-length", b"2")], b"ok")
    assert codec.output().endswith(b"\r\n\r\nok")
    assert codec.is_closing()


@over_server_codecs
def test_http10_client_learns_if_the_connection_stays_open(server: str) -> None:
    """Without the header, a client that offered keep-alive waits for the connection's end."""
    codec = make_server_codec(server, "HTTP/1.1")
    request = b"GET / HTTP/1.0\r\nConnection: Keep-Alive\r\n\r\n"
    for _ in range(3):
        events = codec.receive(request)
        assert isinstance(events[-1], End)
        codec.respond(events[-1].stream, 200, [(b"content-length", b"2")], b"ok")
        output = codec.output().lower()
        assert (b"\r\nconnection: keep-alive\r\n" in output) == (not codec.is_closing())
        if codec.is_closing():
            assert server == "hyper"
            break


@over_server_codecs
def test_upgrade_to_h2c_is_ignored(server: str) -> None:
    data = (
        b"GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade, http2-settings\r\n"
        b"upgrade: h2c\r\nhttp2-settings: AAMAAABkAAQAAP__\r\n\r\n"
    )
    _, output = _served(server, data)
    assert output.startswith(b"HTTP/1.1 200")


@over_client_codecs
def test_response_without_a_request_breaks_the_connection(client: str) -> None:
    codec = make_client_codec(client, "HTTP/1.1", False)
    events = codec.receive(b"HTTP/1.1 408 Request Timeout\r\ncontent-length: 0\r\n\r\n")
    assert isinstance(events[-1], Broken)
    assert not codec.is_reusable()


@over_client_codecs
def test_response_body_delimited_by_the_connections_end(client: str) -> None:
    codec = make_client_codec(client, "HTTP/1.1", False)
    stream = codec.open(b"GET", b"/", b"a", [])
    codec.end(stream)
    events = codec.receive(b"HTTP/1.1 200 OK\r\n\r\nto the ")
    events += codec.receive(b"end")
    assert not any(isinstance(event, End) for event in events)
    events += codec.receive(b"")
    assert b"".join(event.data for event in events if isinstance(event, Body)) == b"to the end"
    assert isinstance(events[-1], End)
    assert not codec.is_reusable()


@over_client_codecs
def test_truncated_response_body_has_no_end_event(client: str) -> None:
    codec = make_client_codec(client, "HTTP/1.1", False)
    stream = codec.open(b"GET", b"/", b"a", [])
    codec.end(stream)
    events = codec.receive(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nshort")
    events += codec.receive(b"")
    assert not any(isinstance(event, End) for event in events)


@over_client_codecs
@pytest.mark.parametrize("size", [40, 43], ids=["a part", "the whole"])
def test_trailing_response_is_not_taken_for_the_next_one(client: str, size: int) -> None:
    codec = make_client_codec(client, "HTTP/1.1", False)
    codec.end(codec.open(b"GET", b"/", b"a", []))
    answer = b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nright"
    events = codec.receive(answer + answer.replace(b"right", b"wrong")[:size])
    assert events[1:] == [Body(1, b"right"), End(1)]
    assert not codec.can_open()
    assert not codec.is_reusable()


@over_client_codecs
def test_status_101_breaks_the_connection(client: str) -> None:
    codec = make_client_codec(client, "HTTP/1.1", False)
    codec.end(codec.open(b"GET", b"/", b"a", []))
    events = codec.receive(b"HTTP/1.1 101 Switching Protocols\r\nupgrade: x\r\n\r\n")
    assert [type(event) for event in events] == [Broken]
    assert not codec.is_reusable()
