"""One test suite for all pairs of HTTP/2 codecs: streams, flow control, GOAWAY."""

import h2.config
import h2.connection
import h2.events
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.web.codec_pair import CODECS, CodecPair, codec_pair

from perdure.core.limits import (
    RESETS_PER_CONNECTION_MAX,
    STREAMS_BEFORE_SETTINGS_MAX,
    STREAMS_PER_CONNECTION_MAX,
)
from perdure.web.codec_interface import (
    Body,
    End,
    Event,
    GoAway,
    Pong,
    Reset,
    ResponseHead,
    Writable,
    describe_code,
)
from perdure.web.codec_selection import make_client_codec, make_server_codec

MIB = 1024 * 1024
PAIRS = [(client, server) for client in CODECS for server in CODECS]
over_pairs = pytest.mark.parametrize(("client", "server"), PAIRS)


def open_all(pair: CodecPair) -> list[int]:
    streams: list[int] = []
    while pair.client.can_open():
        streams.append(pair.client.open(b"POST", b"/", b"a", []))
    return streams


@over_pairs
def test_concurrent_streams_limit(client: str, server: str) -> None:
    pair = codec_pair(client, server, "HTTP/2.0")
    streams = open_all(pair)
    assert len(streams) == STREAMS_PER_CONNECTION_MAX
    pair.settle()
    assert len(pair.requests) == len(streams)
    pair.client.end(streams[0])
    pair.settle()
    pair.respond(streams[0], b"done")
    pair.settle()
    assert len(open_all(pair)) == 1


@pytest.mark.parametrize("client", CODECS)
def test_peers_lower_stream_limit_is_respected(client: str) -> None:
    codec = make_client_codec(client, "HTTP/2.0", False)
    codec.start()
    codec.receive(b"\x00\x00\x06\x04\x00\x00\x00\x00\x00" + b"\x00\x03\x00\x00\x00\x02")
    codec.open(b"POST", b"/", b"a", [])
    assert codec.can_open()
    codec.open(b"POST", b"/", b"a", [])
    assert not codec.can_open()
    assert codec.is_reusable()


@pytest.mark.parametrize("client", CODECS)
def test_stream_limit_before_the_peers_settings(client: str) -> None:
    codec = make_client_codec(client, "HTTP/2.0", False)
    codec.start()
    for _ in range(STREAMS_BEFORE_SETTINGS_MAX):
        assert codec.can_open()
        codec.open(b"POST", b"/", b"a", [])
    assert not codec.can_open()
    codec.receive(b"\x00\x00\x00\x04\x00\x00\x00\x00\x00")
    assert codec.can_open(), "these settings contain no limit"


@pytest.mark.parametrize("client", CODECS)
def test_stream_limit_holds_until_the_next_one(client: str) -> None:
    codec = make_client_codec(client, "HTTP/2.0", False)
    codec.start()
    codec.receive(b"\x00\x00\x06\x04\x00\x00\x00\x00\x00" + b"\x00\x03\x00\x00\x00\x01")
    codec.receive(b"\x00\x00\x06\x04\x00\x00\x00\x00\x00" + b"\x00\x04\x00\x00\xff\xff")
    codec.open(b"POST", b"/", b"a", [])
    assert not codec.can_open()
    codec.receive(b"\x00\x00\x06\x04\x00\x00\x00\x00\x00" + b"\x00\x03\x00\x00\x00\x02")
    assert codec.can_open()


@over_pairs
@settings(max_examples=10)
@given(order=st.permutations(range(20)))
def test_responses_in_any_order(client: str, server: str, order: list[int]) -> None:
    pair = codec_pair(client, server, "HTTP/2.0")
    streams = [pair.request(b"question %d" % number) for number in range(20)]
    pair.settle()
    for number in order:
        pair.respond(streams[number], b"answer %d" % number)
    pair.settle()
    for number, stream in enumerate(streams):
        assert bytes(pair.requests[stream].body) == b"question %d" % number
        assert bytes(pair.responses[stream].body) == b"answer %d" % number


@pytest.mark.slow
@over_pairs
def test_large_request_waits_for_flow_control(client: str, server: str) -> None:
    pair = codec_pair(client, server, "HTTP/2.0")
    body = bytes(range(256)) * (32 * MIB // 256)
    stream = pair.client.open(b"POST", b"/", b"a", [])
    pair.client.send(stream, body)
    pair.client.end(stream)
    assert pair.client.pending_bytes(stream) >= 24 * MIB
    left = pair.client.pending_bytes(stream)
    while left:
        assert pair.to_server(), "no deadlock"
        pair.to_client()
        assert pair.client.pending_bytes(stream) <= left
        left = pair.client.pending_bytes(stream)
    pair.settle()
    assert bytes(pair.requests[stream].body) == body
    assert pair.requests[stream].is_ended
    assert any(isinstance(event, Writable) for event in pair.other_events)


@pytest.mark.slow
@over_pairs
def test_large_response_waits_for_flow_control(client: str, server: str) -> None:
    pair = codec_pair(client, server, "HTTP/2.0")
    stream = pair.request()
    pair.settle()
    pair.respond(stream, b"x" * (32 * MIB))
    assert pair.server.unsent_bytes() >= 24 * MIB
    while pair.server.unsent_bytes():
        assert pair.to_client(), "no deadlock"
        pair.to_server()
    pair.settle()
    assert len(pair.responses[stream].body) == 32 * MIB
    assert pair.responses[stream].is_ended


@over_pairs
def test_stalled_stream_does_not_block_others(client: str, server: str) -> None:
    pair = codec_pair(client, server, "HTTP/2.0")
    slow, quick = pair.request(), pair.request()
    pair.to_server()
    pair.respond(slow, b"x" * (10 * MIB))
    pair.respond(quick, b"")
    pair.to_client()
    assert pair.responses[quick].is_ended
    assert not pair.responses[slow].is_ended


@pytest.mark.slow
@over_pairs
def test_large_bodies_in_both_directions(client: str, server: str) -> None:
    """A request of 10 MiB is sent while a response of 10 MiB arrives."""
    pair = codec_pair(client, server, "HTTP/2.0")
    first = pair.request()
    pair.settle()
    second = pair.client.open(b"POST", b"/", b"a", [])
    pair.client.send(second, b"u" * (10 * MIB))
    pair.client.end(second)
    pair.respond(first, b"d" * (10 * MIB))
    pair.settle()
    assert len(pair.requests[second].body) == 10 * MIB
    assert len(pair.responses[first].body) == 10 * MIB


@over_pairs
def test_reset_frees_the_send_buffer(client: str, server: str) -> None:
    pair = codec_pair(client, server, "HTTP/2.0")
    stream = pair.request()
    pair.to_server()
    pair.respond(stream, b"x" * (10 * MIB))
    pair.to_client()
    pair.client.reset(stream)
    pair.to_server()
    assert pair.server.unsent_bytes() == 0
    other = pair.request(b"next")
    pair.settle()
    pair.respond(other, b"fine")
    pair.settle()
    assert bytes(pair.responses[other].body) == b"fine"


@over_pairs
def test_early_responses_keep_the_connection_window_open(client: str, server: str) -> None:
    """Data for streams that have their response must not use up the connection's window."""
    pair = codec_pair(client, server, "HTTP/2.0")
    for _ in range(20):
        stream = pair.client.open(b"POST", b"/", b"a", [])
        pair.to_server()
        pair.client.send(stream, b"x" * 60_000)
        pair.respond(stream, b"enough", 413)
        pair.settle()
        assert pair.responses[stream].is_ended
        pair.client.reset(stream)
        pair.settle()
    last = pair.request(b"x" * 200_000)
    pair.settle()
    assert len(pair.requests[last].body) == 200_000


@over_pairs
def test_reset_streams_keep_the_connection_window_open(client: str, server: str) -> None:
    """Data for streams that were reset must not use up the connection's window."""
    pair = codec_pair(client, server, "HTTP/2.0")
    for _ in range(60):
        stream = pair.request()
        pair.to_server()
        pair.respond(stream, b"x" * 60_000)
        pair.client.reset(stream)  # while the response is in flight
        pair.settle()
    last = pair.request()
    pair.settle()
    pair.respond(last, b"x" * 200_000)
    pair.settle()
    assert len(pair.responses[last].body) == 200_000


@over_pairs
def test_streams_that_cross_the_first_goaway_are_served(client: str, server: str) -> None:
    pair = codec_pair(client, server, "HTTP/2.0")
    first = pair.request(b"before")
    pair.to_server()
    pair.server.shut_down()
    crossing = pair.request(b"crossing")
    pair.to_client()
    assert not pair.client.can_open(), "the first GOAWAY has arrived"
    pair.settle()
    assert pair.requests[crossing].is_ended
    goaways = [event for event in pair.other_events if isinstance(event, GoAway)]
    assert [event.last_stream for event in goaways] == [2**31 - 1, crossing]
    for stream in (first, crossing):
        assert not pair.server.is_closing()
        pair.respond(stream, b"answered")
    pair.settle()
    assert bytes(pair.responses[first].body) == b"answered"
    assert bytes(pair.responses[crossing].body) == b"answered"
    assert pair.server.is_closing()


@over_pairs
def test_client_answers_the_servers_pings_even_during_a_shutdown(client: str, server: str) -> None:
    pair = codec_pair(client, server, "HTTP/2.0")
    pair.request()
    for _ in ("before", "during"):
        pair.settle()
        pair.server.ping()
        pair.to_client()
        assert pair.to_server()
        pair.server.shut_down()


@over_pairs
def test_response_to_an_earlier_ping_does_not_complete_a_shutdown(client: str, server: str) -> None:
    pair = codec_pair(client, server, "HTTP/2.0")
    pair.server.ping()
    pair.to_client()
    pair.server.shut_down()
    pair.to_server()
    crossing = pair.request()
    pair.settle()
    assert pair.requests[crossing].is_ended


@over_pairs
def test_stream_after_the_final_goaway_is_refused(client: str, server: str) -> None:
    pair = codec_pair(client, server, "HTTP/2.0")
    pair.request(b"seen")
    pair.to_server()
    pair.server.shut_down()
    goaway = pair.server.output()
    ping_answer = b"\x00\x00\x08\x06\x01\x00\x00\x00\x00perdure!"
    pair.add_requests(pair.server.receive(ping_answer))
    late = pair.request(b"late")
    pair.to_server()
    assert late not in pair.requests
    pair.add_responses(pair.client.receive(goaway))
    pair.settle()
    assert late not in pair.responses or pair.responses[late].reset_code == 7


@over_pairs
def test_open_stream_gets_its_response_after_a_clients_goaway(client: str, server: str) -> None:
    pair = codec_pair(client, server, "HTTP/2.0")
    stream = pair.request()
    pair.settle()
    pair.add_requests(pair.server.receive(b"\x00\x00\x08\x07\x00\x00\x00\x00\x00" + bytes(8)))
    assert not pair.server.is_closing()
    pair.respond(stream, b"x" * 100_000)
    pair.settle()
    assert len(pair.responses[stream].body) == 100_000
    assert pair.server.is_closing()


@pytest.mark.parametrize("client", CODECS)
def test_streams_above_a_goaway_are_dropped(client: str) -> None:
    codec = make_client_codec(client, "HTTP/2.0", False)
    codec.start()
    codec.receive(b"\x00\x00\x00\x04\x00\x00\x00\x00\x00")
    streams = [codec.open(b"POST", b"/", b"a", []) for _ in range(3)]
    goaway = b"\x00\x00\x08\x07\x00\x00\x00\x00\x00" + streams[0].to_bytes(4) + bytes(4)
    events = codec.receive(goaway)
    assert events == [GoAway(streams[0])]
    assert not codec.can_open()
    assert not codec.is_reusable()
    for stream in streams:
        codec.send(stream, b"more")
        codec.end(stream)
    assert codec.pending_bytes(streams[2]) == 0
    # A response with status 200 ends the first stream.
    head = b"\x00\x00\x01\x01\x04" + streams[0].to_bytes(4) + b"\x88"
    events = codec.receive(head + b"\x00\x00\x02\x00\x01" + streams[0].to_bytes(4) + b"ok")
    assert [type(event).__name__ for event in events] == ["ResponseHead", "Body", "End"]


@pytest.mark.parametrize("client", CODECS)
def test_goaway_states_its_error(client: str) -> None:
    codec = make_client_codec(client, "HTTP/2.0", False)
    codec.start()
    codec.receive(b"\x00\x00\x00\x04\x00\x00\x00\x00\x00")
    stream = codec.open(b"POST", b"/", b"a", [])
    goaway = b"\x00\x00\x08\x07\x00\x00\x00\x00\x00" + stream.to_bytes(4) + (11).to_bytes(4)
    assert codec.receive(goaway) == [GoAway(stream, 11)]
    assert describe_code(11) == "ENHANCE_YOUR_CALM, code 11"
    assert describe_code(99) == "unknown error, code 99"


@pytest.mark.parametrize("client", CODECS)
def test_peers_header_limit_is_respected(client: str) -> None:
    codec = make_client_codec(client, "HTTP/2.0", False)
    codec.start()
    limit = 1_000
    codec.receive(b"\x00\x00\x06\x04\x00\x00\x00\x00\x00" + b"\x00\x06" + limit.to_bytes(4))
    # Each of the five fields counts 32 bytes more than its name and value.
    others = len(b":methodPOST:schemehttp:authoritya:path/x") + 5 * 32
    codec.open(b"POST", b"/", b"a", [(b"x", b"v" * (limit - others))])
    assert codec.output()
    with pytest.raises(ValueError, match="the server accepts at most 1000"):
        codec.open(b"POST", b"/", b"a", [(b"x", b"v" * (limit - others + 1))])
    assert not codec.output(), "nothing is sent"


@over_pairs
def test_many_resets_retire_the_connection(client: str, server: str) -> None:
    pair = codec_pair(client, server, "HTTP/2.0")
    resets = 0
    while pair.client.can_open():
        pair.client.reset(pair.client.open(b"POST", b"/", b"a", []))
        pair.settle()
        resets += 1
        assert resets <= RESETS_PER_CONNECTION_MAX
    assert resets == RESETS_PER_CONNECTION_MAX


@over_pairs
def test_ping_gets_its_response(client: str, server: str) -> None:
    pair = codec_pair(client, server, "HTTP/2.0")
    stream = pair.request(b"x")
    assert pair.client.ping()
    pair.settle()
    assert [event for event in pair.other_events if isinstance(event, Pong)] == [Pong()]
    pair.respond(stream, b"y")
    pair.settle()
    assert pair.responses[stream].is_ended


@pytest.mark.parametrize("server", CODECS)
def test_oversize_request_head_gets_a_response(server: str) -> None:
    client = make_client_codec("hyper", "HTTP/2.0", False)
    codec = make_server_codec(server, "HTTP/2.0")
    client.start()
    codec.start()
    other = client.open(b"GET", b"/", b"a", [])
    client.end(other)
    headers = [(b"x-%d" % number, b"y" * 4000) for number in range(40)]
    stream = client.open(b"GET", b"/", b"a", headers)  # it doesn't know the server's limit yet
    assert codec.receive(client.output())[-1] == End(other)
    events = client.receive(codec.output())
    (head,) = [event for event in events if isinstance(event, ResponseHead)]
    assert (head.stream, head.status) == (stream, 431)
    assert End(stream) in events
    codec.respond(other, 200, [], b"of the other request")
    assert Body(other, b"of the other request") in client.receive(codec.output())


@pytest.mark.slow
def test_incomplete_request_is_refused_if_nothing_more_can_be_read() -> None:
    client = make_client_codec("hyper", "HTTP/2.0", False)
    codec = make_server_codec("zttp", "HTTP/2.0")
    client.start()
    codec.start()
    incomplete = client.open(b"POST", b"/", b"a", [])
    client.send(incomplete, b"half")
    client.open(b"GET", b"/", b"a", [(b"x", b"y" * 70_000)])
    refused = Reset(incomplete, 7)  # it was certainly not processed, so the client repeats it
    assert refused in codec.receive(client.output())
    assert refused in client.receive(codec.output())
    assert codec.is_closing()


@pytest.mark.parametrize("is_secure", [False, True])
@pytest.mark.parametrize("client", CODECS)
def test_scheme_matches_the_connection(client: str, is_secure: bool) -> None:
    codec = make_client_codec(client, "HTTP/2.0", is_secure)
    codec.start()
    codec.open(b"GET", b"/a\x2fhttps", b"a", [(b"x", b"https")])
    # Another library reads the output, and checks the pseudo headers too.
    reader = h2.connection.H2Connection(
        h2.config.H2Configuration(client_side=False, header_encoding=None)
    )
    reader.initiate_connection()
    events = reader.receive_data(codec.output())
    (request,) = [event for event in events if isinstance(event, h2.events.RequestReceived)]
    assert dict(request.headers)[b":scheme"] == (b"https" if is_secure else b"http")


@pytest.mark.parametrize("client", CODECS)
@given(script=st.lists(st.tuples(st.integers(0, 2), st.integers(0, 3)), max_size=30))
@settings(max_examples=40)
def test_frames_that_arrive_together_keep_their_order(
    client: str, script: list[tuple[int, int]]
) -> None:
    codec = make_client_codec(client, "HTTP/2.0", False)
    codec.start()
    streams = [codec.open(b"POST", b"/", b"a", []) for _ in range(3)]
    peer = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
    peer.receive_data(codec.output())
    sent = dict.fromkeys(streams, b"")
    for stream in streams:
        peer.send_headers(stream, [(":status", "200")])
    for number, size in script:
        data = bytes([len(sent[streams[number]]) % 251]) * size
        peer.send_data(streams[number], data)
        sent[streams[number]] += data
    for stream in streams:
        peer.end_stream(stream)
    received: dict[int, list[Event]] = {stream: [] for stream in streams}
    for event in codec.receive(peer.data_to_send()):
        if isinstance(event, ResponseHead | Body | End):
            received[event.stream].append(event)
    for stream, events in received.items():
        head, *bodies, end = events
        assert isinstance(head, ResponseHead)
        assert isinstance(end, End)
        chunks = [event.data for event in bodies if isinstance(event, Body)]
        assert len(chunks) == len(bodies)
        assert b"".join(chunks) == sent[stream]


def test_frames_of_a_stream_that_arrive_together_are_one_event() -> None:
    codec = make_client_codec("auto", "HTTP/2.0", False)
    codec.start()
    streams = [codec.open(b"POST", b"/", b"a", []) for _ in range(2)]
    peer = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
    peer.receive_data(codec.output())
    for stream in streams:
        peer.send_headers(stream, [(":status", "200")])
    codec.receive(peer.data_to_send())
    for data in (b"one", b"two", b"three"):
        for stream in streams:
            peer.send_data(stream, data)
    events = codec.receive(peer.data_to_send())
    assert events == [Body(stream, b"onetwothree") for stream in streams]
