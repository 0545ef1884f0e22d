"""The blocking client with both codecs, against responses that a proxy might send."""

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count

import pytest

from perdure.core.clock import SystemClock
from perdure.web import blocking_client
from perdure.web.blocking_client import BlockingHttpClient
from perdure.web.codec_selection import make_client_codec
from perdure.web.request_stream import Origin

OK = b"HTTP/1.1 200 OK\r\n"
HELLO = OK + b"Content-Length: 5\r\n\r\nhello"


@pytest.fixture(autouse=True, params=["zttp", "hyper"])
def codec(request, monkeypatch):
    def make_codec(_, *arguments):
        return make_client_codec(request.param, *arguments)

    monkeypatch.setattr(blocking_client, "make_client_codec", make_codec)
    monkeypatch.setattr(blocking_client, "_READ_BYTES_MAX", 3)


def exchange(reply: bytes, *headers, target="/", deadline=None):
    """Returns what the server received in its first read, and the client's result."""

    def serve() -> bytes:
        with listener.accept()[0] as sock:
            request = sock.recv(4096)
            sock.sendall(reply)
            return request

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as thread:
        request = thread.submit(serve)
        with closing(BlockingHttpClient(Origin("http", *listener.getsockname(), None))) as client:
            fields = [*headers, (b"content-length", b"2")]
            response = client.fetch("POST", target, fields, b"hi", None, deadline=deadline)
        return request.result(), response


def test_request_is_sent_in_one_piece():
    request, _ = exchange(HELLO, (b"host", b"shop"), (b"name", " Zoë ".encode()), (b"empty", b""))
    assert request.decode() == (
        "POST / HTTP/1.1\r\nhost: shop\r\nname: Zoë\r\nempty: \r\ncontent-length: 2\r\n\r\nhi"
    )


@pytest.mark.parametrize(
    "reply",
    [
        HELLO,
        b"HTTP/1.1 103 Early Hints\r\n\r\n" + HELLO,
        OK + b"Transfer-Encoding: chunked\r\n\r\n2\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n",
        b"HTTP/1.0 200 OK\r\n\r\nhello",
    ],
    ids=["length", "informational", "chunked", "until closed"],
)
def test_body_is_read_to_its_end(reply):
    _, response = exchange(reply)
    assert (response.status, response.body) == (200, b"hello")


@pytest.mark.parametrize("reply", [b"", OK, HELLO[:-1], b"not HTTP\r\n\r\n"])
def test_incomplete_or_malformed_response_is_a_failure(reply):
    assert exchange(reply)[1].kind == "lost"


@pytest.mark.parametrize(("target", "value"), [("/a b", b""), ("/\r\n", b""), ("/", b"a\r\nb: c")])
def test_invalid_request_is_not_sent(target, value):
    request, failure = exchange(b"", (b"name", value), target=target)
    assert (request, failure.kind) == (b"", "broken")


def test_deadline_applies_to_a_response_that_trickles_in(monkeypatch):
    class Clock(SystemClock):
        monotonic = count(step=100).__next__

    monkeypatch.setattr(blocking_client, "SystemClock", Clock)
    assert "timed out" in exchange(HELLO, deadline=500)[1].message
