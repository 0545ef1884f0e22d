"""How clients read the responses of servers, and of proxies in front of them."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, nullcontext
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread
from types import SimpleNamespace

import pytest
from opentelemetry import trace

from perdure import AccessRefused, Service, SyncClient, TerminalError, Unreachable
from perdure.core.hashing import SERVICE_BUCKETS, hash_parts
from perdure.sdk.api.stream_requests import StreamRequests

shop = Service("Shop", elsewhere=True)
BY_HANDLER = {"x-restate-error-source": "invocation"}
Answer = tuple[int, dict[str, str], bytes]


@shop.handler
async def count() -> int: ...


class Proxy(HTTPServer):
    """Gives one answer after the other, and repeats the last one."""

    answers: list[Answer]
    keys: list[str | None]
    traces: list[list[str] | None]


class _Answering(BaseHTTPRequestHandler):
    server: Proxy

    def do_POST(self) -> None:
        self.server.keys.append(self.headers["idempotency-key"])
        self.server.traces.append(self.headers.get_all("traceparent"))
        answers = self.server.answers
        self._respond(*(answers.pop(0) if len(answers) > 1 else answers[0]))

    def do_GET(self) -> None:
        """Answers the health check that a client sends if a failure happened to be slow."""
        self._respond(*self.server.answers[-1])

    def _respond(self, status: int, headers: dict[str, str], body: bytes) -> None:
        self.send_response(status)
        for name, text in {**headers, "content-length": str(len(body))}.items():
            self.send_header(name, text)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None: ...


@pytest.fixture
def proxy() -> Iterator[Proxy]:
    with Proxy(("127.0.0.1", 0), _Answering) as server:
        server.keys, server.traces = [], []
        thread = Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def _count(proxy: Proxy, *answers: Answer) -> int:
    proxy.answers = list(answers)
    with SyncClient(f"http://127.0.0.1:{proxy.server_port}") as client:
        return client.call(count)


@pytest.mark.slow
def test_calls_are_repeated_while_a_proxy_has_no_server(proxy: Proxy) -> None:
    assert _count(proxy, (502, {}, b"<h1>Bad Gateway</h1>"), (503, {}, b""), (200, {}, b"7")) == 7
    assert len(proxy.keys) == 3
    assert len(set(proxy.keys)) == 1


def test_generated_keys_follow_the_advice_of_the_server(proxy: Proxy) -> None:
    proxy.answers = [(200, {"x-perdure-buckets": "f" * 64}, b"1"), (200, {}, b"1")]
    with SyncClient(f"http://127.0.0.1:{proxy.server_port}") as client:
        for _ in range(20):
            client.call(count)
        client.using(idempotency_key="mine").call(count)
    _, *advised, own = proxy.keys
    assert len({*advised}) == 19
    assert all(hash_parts(key) % SERVICE_BUCKETS < 256 for key in advised)
    assert own == "mine"


def test_retry_keeps_its_timed_key_and_an_older_server_gets_no_more(proxy: Proxy) -> None:
    confirmed, plain = (200, {"x-perdure-timed-keys": "true"}, b"1"), (200, {}, b"1")
    proxy.answers = [confirmed, (503, {}, b""), plain]
    with SyncClient(f"http://127.0.0.1:{proxy.server_port}") as client:
        for _ in range(3):
            client.call(count)
    assert [key.startswith("perdure-auto-t") for key in proxy.keys] == [False, True, True, False]
    assert proxy.keys[1] == proxy.keys[2]


@pytest.mark.slow
def test_an_absent_server_is_no_result(proxy: Proxy) -> None:
    with pytest.raises(Unreachable, match="status 504"):
        _count(proxy, (504, {}, b""))


@pytest.mark.parametrize(
    ("headers", "tries"),
    [
        ({"x-restate-error-source": "ingress"}, 2),  # the server is stopping, say
        ({"x-restate-error-source": "ingress", "x-restate-id": "inv_1"}, 1),
        ({}, 1),  # a proxy doesn't know either
    ],
)
@pytest.mark.parametrize("is_signal", [True, False])
def test_change_is_repeated_only_if_it_was_not_accepted(
    proxy: Proxy, headers: dict[str, str], tries: int, is_signal: bool
) -> None:
    proxy.answers = [(503, headers, b""), (202, {}, b"")]
    with SyncClient(f"http://127.0.0.1:{proxy.server_port}") as client:
        order = client.invocation(count, "inv_1")
        with nullcontext() if tries > 1 else pytest.raises(Unreachable):
            order.signal("paid", 990) if is_signal else order.cancel()
        assert len(proxy.keys) == tries


@pytest.mark.parametrize("status", [401, 403])
def test_refusal_of_the_server_has_its_own_class(proxy: Proxy, status: int) -> None:
    body = b'{"code": %d, "message": "no key"}' % status
    with pytest.raises(AccessRefused, match="no key") as caught:
        _count(proxy, (status, {"x-restate-error-source": "ingress"}, body))
    assert caught.value.code == status
    with pytest.raises(TerminalError) as caught:
        _count(proxy, (status, BY_HANDLER, body))
    assert type(caught.value) is TerminalError


@pytest.mark.parametrize("status", [200, 409, 503])
def test_failures_of_handlers_are_results(proxy: Proxy, status: int) -> None:
    body = b'{"code": %d, "message": "sold out"}' % status
    with pytest.raises(TerminalError, match="sold out") as caught:
        _count(proxy, (status, BY_HANDLER, body))
    assert caught.value.code == status
    assert len(proxy.keys) == 1


def test_calls_belong_to_the_trace_of_their_program(proxy: Proxy) -> None:
    parent = trace.SpanContext(0xABC, 0xDEF, is_remote=False, trace_flags=trace.TraceFlags(1))
    proxy.answers = [(200, {}, b"1")]
    with SyncClient(f"http://127.0.0.1:{proxy.server_port}") as client:
        client.call(count)
        with trace.use_span(trace.NonRecordingSpan(parent)):
            kept = client.using()
            client.call(count)
            client.using(headers={"Traceparent": "own"}).call(count)
        kept.call(count)
    assert proxy.traces == [None, [f"00-{0xABC:032x}-{0xDEF:016x}-01"], ["own"], None]


def test_delay_of_a_call_is_refused() -> None:
    """It would run at once."""
    with (
        SyncClient("http://127.0.0.1:1") as client,
        pytest.raises(TypeError, match="only `send` can be delayed"),
    ):
        client.using(delay=3600).call(count)


_WITHOUT_UNIX = """
import asyncio, os, socket, sys, time

runner = asyncio.Runner()
runner.get_loop()  # this platform's own event loop does need them
for name in ("fcntl", "grp", "pwd", "resource", "termios", "uvloop"):
    sys.modules[name] = None
del os.fork, os.register_at_fork, socket.AF_UNIX, time.tzset
for name in dir(time):
    if name.lower().startswith("clock_"):
        delattr(time, name)

import perdure.streams, perdure.sync
for name in set(perdure.__all__) - {"Embedded"}:
    getattr(perdure, name)

shop = perdure.Service("Shop", elsewhere=True)

@shop.handler
async def count() -> int: ...

with perdure.SyncClient(sys.argv[1], runner=runner) as client:
    print(client.call(count))
"""


@pytest.mark.slow
def test_client_works_without_unix_modules(proxy):
    proxy.answers = [(200, {}, b"7")]
    command = [sys.executable, "-c", _WITHOUT_UNIX, f"http://127.0.0.1:{proxy.server_port}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (done.stdout, done.stderr) == ("7\n", "")


def test_publishing_to_a_stream_is_retried_after_a_proxy_error(proxy: Proxy) -> None:
    async def publish() -> bool:
        writer = SimpleNamespace(stream="", tries=0, id="a", piece=0)
        url = f"http://127.0.0.1:{proxy.server_port}/stream"
        with closing(StreamRequests(writer, lambda: url)) as requests:
            return await requests.append(0, b"1", lambda: False)

    proxy.answers = [(524, {}, b""), (408, {}, b""), (200, {}, b"")]
    assert asyncio.run(publish())
