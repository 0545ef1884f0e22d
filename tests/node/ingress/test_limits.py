"""Limits, CORS, disconnecting clients, and the shutdown of the ingress."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from tests.node.ingress.client import Client, check_error
from tests.node.ingress.endpoint import AWAKEABLE_INDEX
from tests.node.ingress.ingress_harness import VERSIONS, ScenarioRunner
from tests.support.polling import DEADLINE_SECONDS

from perdure.access.caller import ANONYMOUS
from perdure.core.ids import (
    InvocationId,
    format_awakeable_id,
    format_invocation_id,
    parse_invocation_id,
)
from perdure.engine.commands.commands import Signal
from perdure.node.ingress.application import IngressOptions
from perdure.node.ingress.awakeables import make_signal
from perdure.node.ingress.request_stats import Status
from perdure.web.codec_interface import RequestHead
from perdure.web.exchange import Exchange

BODY_MAX = 64 * 1024


@pytest.fixture
def small(tmp_path: Path) -> Iterator[ScenarioRunner]:
    """A harness of its own with tight limits."""
    runner = ScenarioRunner(
        tmp_path, IngressOptions(body_bytes_max=BODY_MAX, concurrent_requests_max=2)
    )
    yield runner
    runner.close()


@pytest.mark.slow
@pytest.mark.parametrize("version", VERSIONS)
def test_body_limit(small: ScenarioRunner, version: str) -> None:
    async def scenario() -> None:
        client = small.harness.clients[version]
        fields = [("content-type", "x/y")]
        body = b"x" * BODY_MAX
        assert (await client.request("POST", "/Greeter/echo", body, fields)).body == body
        check_error(await client.request("POST", "/Greeter/echo", body + b"x", fields), 413)
        # The port still works for other requests.
        assert (await client.post("/Greeter/greet", "Ada")).status == 200

    small.run(scenario())


@pytest.mark.slow
def test_declared_oversize_body_is_refused_at_once(small: ScenarioRunner) -> None:
    async def scenario() -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", small.harness.port)
        head = f"POST /Greeter/echo HTTP/1.1\r\nhost: a\r\ncontent-length: {BODY_MAX + 1}\r\n\r\n"
        writer.write(head.encode())
        async with asyncio.timeout(DEADLINE_SECONDS):
            line = await reader.readline()
        assert line.startswith(b"HTTP/1.1 413 ")
        writer.close()

    small.run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("version", VERSIONS)
def test_concurrency_limit(small: ScenarioRunner, version: str) -> None:
    async def scenario() -> None:
        harness, client = small.harness, small.harness.clients[version]
        waiting = [client.start("POST", "/Greeter/wait") for _ in range(2)]
        await harness.wait_until(lambda: harness.ingress.statistics().pending == 2)
        for target in ("/restate/health", "/Greeter/silent", "/nothing"):
            assert check_error(await client.get(target), 429)["restate_code"] == "REQ0006"
        assert (await client.request("OPTIONS", "/restate/health")).status == 200
        requests = harness.ingress.statistics().requests
        assert [one.count for one in requests if one.status is Status.RATE_LIMITED] == [3]
        waiting[0].stream.reset()
        await harness.wait_until(lambda: harness.ingress.statistics().pending == 1)
        assert (await client.get("/restate/health")).status == 200

    small.run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("version", VERSIONS)
def test_disconnect_ends_the_waiting_but_not_the_invocation(
    small: ScenarioRunner, version: str
) -> None:
    async def scenario() -> None:
        harness = small.harness
        disconnecting = Client(harness.port, version)
        disconnecting.start("POST", "/Counter/k/wait")
        id_ = await harness.endpoint.wait_started("Counter/wait")
        await harness.wait_until(lambda: harness.ingress.statistics().pending == 1)
        disconnecting.close()
        await harness.wait_until(lambda: harness.ingress.statistics().pending == 0)
        assert sum(led.leader.waiting() for led in harness.runtime.partitions) == 0
        client = harness.clients[version]
        again = client.start("GET", f"/restate/attach/{format_invocation_id(id_)}")
        await client.request("POST", f"/restate/a/{format_awakeable_id(id_, 17)}/resolve", b"on")
        assert (await again.reply()).body == b"on"

    small.run(scenario())


@pytest.mark.slow
def test_pending_requests_keep_no_bodies(small: ScenarioRunner) -> None:
    async def scenario() -> None:
        harness = small.harness
        sent = await harness.clients["HTTP/1.1"].request("POST", "/Greeter/wait/send")
        id_ = sent.headers["x-restate-id"]
        padded = b'{"target":"invocation","invocationId":"%s","x":1}' % id_.encode()
        for method, target in (("GET", f"/restate/attach/{id_}"), ("POST", "/restate/attach")):
            head = RequestHead(1, method.encode(), target.encode(), [], False)
            exchange = Exchange(Mock(), head)
            exchange.body, exchange.caller = padded, ANONYMOUS
            harness.ingress.on_exchange(exchange)
            assert not exchange.is_finished
            assert exchange.body == b""
            exchange.disconnect()

    small.run(scenario())


@pytest.mark.slow
def test_http1_client_that_closes_its_sending_side(small: ScenarioRunner) -> None:
    async def scenario() -> None:
        harness = small.harness
        _, writer = await asyncio.open_connection("127.0.0.1", harness.port)
        writer.write(b"POST /Greeter/wait HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n")
        await harness.wait_until(lambda: harness.ingress.statistics().pending == 1)
        writer.write_eof()
        await harness.wait_until(lambda: harness.ingress.statistics().pending == 0)
        await harness.wait_until(lambda: not harness.server.statistics().connections)
        writer.close()

    small.run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("version", VERSIONS)
def test_preflight_and_cors(small: ScenarioRunner, version: str) -> None:
    async def scenario() -> None:
        client = small.harness.clients[version]
        asked = [
            ("origin", "http://ui.example"),
            ("access-control-request-method", "POST"),
            ("access-control-request-headers", "content-type, x-a"),
        ]
        for target in ("/Greeter/greet", "/no/such/thing", "/"):
            reply = await client.request("OPTIONS", target, headers=asked)
            assert (reply.status, reply.body) == (200, b"")
            assert reply.headers["access-control-allow-methods"] == "POST"
            assert reply.headers["access-control-allow-headers"] == "content-type, x-a"
            assert reply.headers["access-control-allow-origin"] == "http://ui.example"
            assert reply.headers["access-control-allow-credentials"] == "true"
        plain = await client.request("OPTIONS", "/Greeter/greet")
        assert plain.status == 200
        assert "access-control-allow-origin" not in plain.headers
        for method, target in (("GET", "/restate/health"), ("GET", "/nothing/here")):
            reply = await client.request(method, target, headers=asked[:1])
            assert reply.headers["access-control-allow-origin"] == "http://ui.example"
            assert reply.headers["vary"].startswith("origin, ")

    small.run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("version", VERSIONS)
def test_without_cors(tmp_path: Path, version: str) -> None:
    runner = ScenarioRunner(tmp_path, IngressOptions(cors=False))

    async def scenario() -> None:
        client = runner.harness.clients[version]
        reply = await client.request("GET", "/restate/health", headers=[("origin", "http://a")])
        assert not [name for name in reply.headers if name.startswith("access-control")]
        assert (await client.request("OPTIONS", "/restate/health")).status == 405

    runner.run(scenario())
    runner.close()


@pytest.mark.slow
@pytest.mark.parametrize("version", VERSIONS)
def test_drain_waits_for_pending_requests(small: ScenarioRunner, version: str) -> None:
    async def scenario() -> None:
        harness, client = small.harness, small.harness.clients[version]
        call = client.start("POST", "/Greeter/wait")
        id_ = await harness.endpoint.wait_started("Greeter/wait")
        await harness.wait_until(lambda: harness.ingress.statistics().pending == 1)
        drained = asyncio.ensure_future(harness.ingress.drain(60_000))
        await harness.wait_until(lambda: harness.ingress.statistics().is_draining)
        other = Client(harness.port, version)
        assert check_error(await other.get("/restate/health"), 503)["restate_code"] == "REQ0009"
        other.close()
        # Services still run, and the log still accepts their effects.
        harness.runtime.gateway.propose(_resolve(id_), int.from_bytes(id_[:8]), _ignore, _ignore)
        assert (await call.reply()).body == b"late"
        await drained

    small.run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("version", VERSIONS)
def test_drain_refuses_remaining_requests(small: ScenarioRunner, version: str) -> None:
    async def scenario() -> None:
        harness, client = small.harness, small.harness.clients[version]
        call = client.start("POST", "/Greeter/wait")
        id_ = await harness.endpoint.wait_started("Greeter/wait")
        await harness.wait_until(lambda: harness.ingress.statistics().pending == 1)
        await harness.ingress.drain(1)
        reply = await call.reply()
        assert check_error(reply, 503)["restate_code"] == "REQ0009"
        assert parse_invocation_id(reply.headers["x-restate-id"]) == id_
        assert harness.ingress.statistics().pending == 0

    small.run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("version", VERSIONS)
def test_pending_requests_fail_when_the_leader_steps_down(
    small: ScenarioRunner, version: str
) -> None:
    async def scenario() -> None:
        harness, client = small.harness, small.harness.clients[version]
        call = client.start("POST", "/Greeter/wait")
        id_ = await harness.endpoint.wait_started("Greeter/wait")
        await harness.wait_until(lambda: harness.ingress.statistics().pending == 1)
        for led in harness.runtime.partitions:
            led.leader.step_down()
        reply = await call.reply()
        check_error(reply, 503)
        assert parse_invocation_id(reply.headers["x-restate-id"]) == id_
        reply = await client.post("/Greeter/greet", "Ada")
        check_error(reply, 503)
        assert "x-restate-id" not in reply.headers
        check_error(await client.get(f"/restate/attach/{format_invocation_id(id_)}"), 503)

    small.run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("version", VERSIONS)
def test_internal_error_fails_one_request_only(small: ScenarioRunner, version: str) -> None:
    async def scenario() -> None:
        harness, client = small.harness, small.harness.clients[version]
        catalogue = harness.catalogue
        del harness.catalogue  # causes an AttributeError in the ingress
        assert check_error(await client.get("/restate/health"), 500)["restate_code"] == "PER0000"
        harness.catalogue = catalogue
        assert (await client.get("/restate/health")).status == 200
        assert harness.ingress.statistics().pending == 0

    small.run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("version", VERSIONS)
def test_concurrent_calls(tmp_path: Path, version: str) -> None:
    runner = ScenarioRunner(tmp_path)

    async def scenario() -> None:
        harness, client = runner.harness, runner.harness.clients[version]
        fields = [("content-type", "x/y")]
        bodies = [f"{number}".encode() for number in range(100)]
        calls = [client.start("POST", "/Greeter/echo", body, fields) for body in bodies]
        assert [(await call.reply()).body for call in calls] == bodies
        assert harness.ingress.statistics().pending == 0
        assert sum(led.leader.waiting() for led in harness.runtime.partitions) == 0

    runner.run(scenario())
    runner.close()


@pytest.mark.slow
def test_statistics(small: ScenarioRunner) -> None:
    async def scenario() -> None:
        harness, client = small.harness, small.harness.clients["HTTP/1.1"]
        await client.post("/Greeter/greet", "Ada")
        await client.post("/Greeter/greet/send", "Ada")
        await client.request("POST", "/Greeter/fail", b"500", [("content-type", "x/y")])
        await client.post("/Greeter/greet?delay=foo", "Ada")
        statistics = harness.ingress.statistics()
        counts = {(c.status.value, c.service, c.kind): c.count for c in statistics.requests}
        assert counts == {
            ("admitted", "", ""): 4,
            ("completed", "Greeter", "call"): 1,
            ("completed", "Greeter", "send"): 1,
            ("invocation_error", "Greeter", "call"): 1,
            ("request_error", "", ""): 1,
        }
        latencies = {(one.service, one.kind): one for one in statistics.latencies}
        assert latencies["Greeter", "call"].summary.count == 2
        assert latencies["Greeter", "call"].summary.seconds > 0

    small.run(scenario())


def _resolve(invocation: InvocationId) -> Signal:
    return make_signal(invocation, AWAKEABLE_INDEX, True, b"late")


def _ignore(_: object) -> None:
    pass
