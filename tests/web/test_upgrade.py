"""Requests on connections of their own."""

import asyncio
import os
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from tests.web.loopback import Echo, run, serving, silent_endpoint
from tests.web.proxies import ForwardProxy, clear_proxy_variables, self_signed

from perdure.web import upgrade
from perdure.web.proxy_settings import ProxyError
from perdure.web.tls import ServerTls


@pytest.fixture(autouse=True)
def _no_inherited_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    clear_proxy_variables(monkeypatch)


@pytest.fixture
def folder() -> Iterator[Path]:
    with TemporaryDirectory() as name:  # pytest's own folders are too long for sockets
        yield Path(name)


async def _listen_at(server, path: Path) -> None:
    server.stop_accepting()
    bound = socket.socket(socket.AF_UNIX)
    bound.bind(str(path))
    await server.listen_unix(bound)


def test_name_of_several_servers_works_while_some_are_silent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def work() -> None:
        async with serving(Echo()) as (_, port):
            with silent_endpoint("127.0.0.2", port) as (silent, _):

                async def resolve(host: str, port: int) -> list[str]:
                    assert host == "nodes"
                    return [silent, "127.0.0.1"]

                monkeypatch.setattr(upgrade, "resolve_host", resolve)
                for _ in range(4):
                    answer = await upgrade.send_alone(f"http://nodes:{port}", "POST", "/", [], b"a")
                    assert (answer.status, answer.body) == (200, b"a")

    run(work)


@pytest.mark.parametrize("name", ["C#", "why?", "100%25", "a b", "a\tb", "[x]"])
@pytest.mark.parametrize("prefix", ["unix:", "unix://", "unix://localhost"])
def test_socket_path_is_taken_literally(
    folder: Path, name: str, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HTTP_PROXY", "not a proxy:at all")

    async def work() -> None:
        async with serving(Echo()) as (server, _):
            await _listen_at(server, folder / name)
            answer = await upgrade.send_alone(f"{prefix}{folder / name}", "POST", "/", [], b"a")
            assert answer.body == b"a"

    run(work)


def test_link_into_a_shared_directory_must_lead_to_its_owner(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    link = tmp_path / ("long" * 30)
    link.symlink_to(folder / "socket")
    folder.chmod(0o1777)

    async def work() -> None:
        async with serving(Echo()) as (server, _):
            await _listen_at(server, folder / "socket")
            assert (await upgrade.send_alone(f"unix:{link}", "POST", "/", [], b"a")).body == b"a"
            monkeypatch.setattr(upgrade, "peer_user", lambda _: os.geteuid() + 1)
            with pytest.raises(PermissionError, match="another user"):
                await upgrade.send_alone(f"unix:{link}", "POST", "/", [], b"a")

    run(work)


def test_proxy_gets_the_credentials_and_the_server_does_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def work() -> None:
        echo = Echo()
        async with serving(echo) as (_, port), ForwardProxy(b"ada:p@ss") as proxy:
            url = f"http://durable.test:{port}"
            monkeypatch.setenv("HTTP_PROXY", f"http://ada:p%40ss@127.0.0.1:{proxy.port}")
            assert (await upgrade.send_alone(url, "POST", "/", [], b"a")).body == b"a"
            assert proxy.heads[0].startswith(b"CONNECT durable.test:%d " % port)
            assert echo.exchanges[0].header(b"proxy-authorization") is None

            monkeypatch.setenv("HTTP_PROXY", f"http://ada:mistyped@127.0.0.1:{proxy.port}")
            with pytest.raises(ProxyError, match=r"HTTP_PROXY.*407") as refused:
                await upgrade.send_alone(url, "POST", "/", [], b"a")
            assert "mistyped" not in str(refused.value)

    run(work)


@pytest.mark.parametrize(
    ("has_tls_proxy", "runner"),
    [(False, run), (True, run), (False, lambda work: asyncio.run(work()))],
    ids=["uvloop", "uvloop-tls-proxy", "asyncio"],
)
def test_certificate_of_the_server_is_verified_through_the_tunnel(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_tls_proxy: bool, runner
) -> None:
    pem = self_signed(tmp_path, "durable.test", "localhost")
    monkeypatch.setenv("SSL_CERT_FILE", str(pem))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)

    async def work() -> None:
        async with (
            serving(Echo()) as (server, _),
            ForwardProxy(tls=context if has_tls_proxy else None) as proxy,
        ):
            server.stop_accepting()
            port = await server.listen("127.0.0.1", 0, tls=ServerTls(lambda: context))
            place = "https://localhost" if has_tls_proxy else "http://127.0.0.1"
            monkeypatch.setenv("HTTPS_PROXY", f"{place}:{proxy.port}")
            answer = await upgrade.send_alone(f"https://durable.test:{port}", "POST", "/", [], b"a")
            assert answer.body == b"a"
            with pytest.raises(ssl.SSLCertVerificationError):
                await upgrade.send_alone(f"https://other.test:{port}", "POST", "/", [], b"a")

    runner(work)


def test_ca_file_is_trusted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pem = self_signed(tmp_path, "localhost")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)

    async def work() -> None:
        async with serving(Echo()) as (server, _):
            server.stop_accepting()
            port = await server.listen("127.0.0.1", 0, tls=ServerTls(lambda: context))
            url = f"https://localhost:{port}"
            monkeypatch.setenv("PERDURE_CA_FILE", str(pem))
            assert (await upgrade.send_alone(url, "POST", "/", [], b"a")).body == b"a"
            monkeypatch.setenv("PERDURE_CA_FILE", str(tmp_path / "missing.pem"))
            with pytest.raises(OSError, match="PERDURE_CA_FILE"):
                await upgrade.send_alone(url, "POST", "/", [], b"a")

    run(work)
