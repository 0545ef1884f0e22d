"""Workers reach their server through proxies, and recover when the path to it breaks."""

import asyncio
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from tests.sdk.connected_processes import Server, connected, server, write_program
from tests.support.polling import until
from tests.web.proxies import ForwardProxy, ReverseProxy, clear_proxy_variables

from perdure import App, Service, step
from perdure.core.limits import MIB
from perdure.sdk.serving import connecting, server_route
from perdure.sdk.serving.connecting import Connector, Program
from perdure.sdk.serving.endpoint import Endpoint
from perdure.web.upgrade import upgrade_to_websocket

pytestmark = pytest.mark.slow

_PLAIN, _WEBSOCKET = "perdure-handlers", "websocket"
relay = Service("Relay", elsewhere=True)
_started: list[str] = []
_released: set[str] = set()


@step
async def hold(name: str) -> str:
    _started.append(name)
    await until(lambda: name in _released)
    return name


@step
async def clean_up_slowly(name: str) -> None:
    _started.append(name)
    try:
        await until(lambda: name in _released)
    except asyncio.CancelledError:
        _started.append(f"{name} cleanup")
        await until(lambda: name in _released)
        raise


@relay.handler
async def tidy(name: str) -> None:
    await clean_up_slowly(name)


@relay.handler
async def echo(text: str) -> str:
    return text


@relay.handler
async def work(name: str) -> str:
    return await hold(name)


@pytest.fixture(scope="module")
def keyed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Server, str]]:
    with server(tmp_path_factory.mktemp("data")) as running:
        made = running.admin("POST", "perdure/keys", {"name": "relay", "role": "service"})
        yield running, made["key"]


@pytest.fixture
def node(keyed: tuple[Server, str], monkeypatch: pytest.MonkeyPatch) -> Server:
    clear_proxy_variables(monkeypatch)
    monkeypatch.setenv("PERDURE_AUTH_TOKEN", keyed[1])
    monkeypatch.setattr(connecting, "_REPORTED_DELAY_S", 0)
    return keyed[0]


def _port(node: Server) -> int:
    return int(node.ingress_url.rstrip("/").rpartition(":")[2])


@asynccontextmanager
async def _worker(url: str) -> AsyncIterator[tuple[Endpoint, list[str]]]:
    """Runs a worker in this process. Yields its endpoint and its messages, after the first one."""
    app, lines = App(relay), list[str]()
    endpoint, program = Endpoint(app), Program(name="relay", version="1")
    connector = Connector(app, endpoint, program, url, lambda _, line: lines.append(line))
    running = asyncio.create_task(connector.run())
    try:
        await until(lambda: bool(lines))
        yield endpoint, lines
    finally:
        await endpoint.aclose(0)
        running.cancel()
        await asyncio.wait([running])


async def _call(node: Server, handler: str, text: str) -> str:
    return await asyncio.to_thread(node.call, f"Relay/{handler}", text, 20)


@pytest.mark.parametrize("others", ["pass", "reject", "strip", "close", "ignore"])
def test_websocket_is_used_only_if_the_plain_upgrade_fails(
    node: Server, others: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    upgrade = server_route.ServerRoute._upgrade

    async def hurry_plain_upgrade(route, kind, target):
        with monkeypatch.context() as patch:
            if kind != server_route._WEBSOCKET:
                patch.setattr(server_route, "_TIMEOUT_S", 2)
            return await upgrade(route, kind, target)

    if others == "ignore":
        monkeypatch.setattr(server_route.ServerRoute, "_upgrade", hurry_plain_upgrade)

    async def check() -> None:
        async with (
            ReverseProxy(_port(node), others) as proxy,
            _worker(f"http://127.0.0.1:{proxy.port}") as (_, lines),
        ):
            large = "x" * (6 * MIB)
            assert await _call(node, "echo", large) == large
            assert proxy.upgrades == ([_PLAIN] if others == "pass" else [_PLAIN, _WEBSOCKET])
            assert ("over WebSocket" in lines[-1]) == (others != "pass")

    asyncio.run(check())


def test_step_survives_broken_websocket_connections_and_a_drain(node: Server) -> None:
    async def check() -> None:
        async with (
            ReverseProxy(_port(node), "reject") as proxy,
            _worker(f"http://127.0.0.1:{proxy.port}") as (endpoint, _),
        ):
            result = asyncio.create_task(_call(node, "work", "drain"))
            await until(lambda: "drain" in _started)
            proxy.disconnect()
            await until(lambda: proxy.upgrades.count(_WEBSOCKET) == 2)
            await _call(node, "echo", "connected again")
            await until(lambda: any(each.streaming for each in endpoint.server.connections))
            closing = asyncio.create_task(endpoint.aclose(20))
            await until(lambda: b"?draining=" in proxy.heads[-1])
            assert proxy.upgrades == [_PLAIN, _WEBSOCKET, _PLAIN, _WEBSOCKET, _WEBSOCKET]
            _released.add("drain")
            await closing
        async with _worker(node.ingress_url):  # finishes the handler, if that is still needed
            assert await result == "drain"
        assert _started.count("drain") == 1

    asyncio.run(check())


def test_step_is_not_retried_while_it_cleans_up_after_a_shutdown(
    node: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("perdure.sdk.serving.endpoint._CLEAN_UP_S", 60)

    async def check() -> None:
        async with _worker(node.ingress_url) as (endpoint, _):
            result = asyncio.create_task(_call(node, "tidy", "tidy"))
            await until(lambda: "tidy" in _started)
            async with _worker(node.ingress_url):
                closing = asyncio.create_task(endpoint.aclose(0))
                await until(lambda: "tidy cleanup" in _started)
                for _ in range(20):  # gives a retry time to overtake the cleanup
                    await _call(node, "echo", "hi")
                starts = _started.count("tidy")
                _released.add("tidy")
                await asyncio.gather(closing, result)
        assert (starts, _started.count("tidy")) == (1, 2)

    asyncio.run(check())


def test_message_names_both_upgrades_if_neither_gets_through(node: Server) -> None:
    async def check() -> None:
        async with (
            ReverseProxy(_port(node), "reject all") as proxy,
            _worker(f"http://127.0.0.1:{proxy.port}") as (_, lines),
        ):
            assert "plain upgrade: status 403; WebSocket: status 403" in lines[0]

    asyncio.run(check())


def test_websocket_needs_a_key_and_is_refused_to_web_pages(node: Server) -> None:
    async def check() -> None:
        async with _worker(node.ingress_url):
            (deployment,) = node.admin("GET", "deployments")["deployments"]
        url, target = node.ingress_url, f"/perdure/connect/{deployment['id']}?process=a"
        protocol, page = server_route.PROTOCOL, (b"origin", b"https://page.test")
        assert (await upgrade_to_websocket(url, target, protocol, [])).status == 401
        headers = [*server_route.credentials(), page]
        assert (await upgrade_to_websocket(url, target, protocol, headers)).status == 400

    asyncio.run(check())


def test_worker_connects_through_a_forward_proxy(
    node: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check() -> None:
        async with ReverseProxy(_port(node), "reject") as front, ForwardProxy(b"a:b") as proxy:
            monkeypatch.setenv("HTTP_PROXY", f"http://a:b@127.0.0.1:{proxy.port}")
            async with _worker(f"http://durable.test:{front.port}"):
                monkeypatch.delenv("HTTP_PROXY")  # the test's own client would use it too
                assert await _call(node, "echo", "hi") == "hi"

    asyncio.run(check())


@pytest.mark.parametrize("others", ["pass", "reject"])
def test_worker_replaces_a_connection_that_has_gone_silent(
    node: Server, others: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("perdure.sdk.serving.connecting.CONNECTED_SILENCE_MS", 300)

    async def check() -> None:
        async with (
            ReverseProxy(_port(node), others) as proxy,
            _worker(f"http://127.0.0.1:{proxy.port}") as (endpoint, lines),
        ):
            (first,) = endpoint.server.connections
            proxy.go_silent()
            await until(lambda: bool(endpoint.server.connections - {first}))
            assert not first.is_connected
            assert "No response" in lines[1]
            proxy.disconnect()

    asyncio.run(check())


@pytest.mark.long
@pytest.mark.parametrize("name", ["C#", "long" * 30], ids=["special", "long"])
def test_local_workers_survive_the_deletion_of_the_socket(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with tempfile.TemporaryDirectory() as short:
        folder = Path(short)
        monkeypatch.setenv("XDG_RUNTIME_DIR", short)
        with server(folder / name) as node:
            link = folder / name / "node-1" / "admin.sock"
            for url in (node.ingress_url, f"unix:{link}"):
                link.resolve().unlink()
                with connected(write_program(folder), url):
                    assert node.call("Shop/version") == "v1"
