"""The ports of a node with TLS, and its admin socket."""

import asyncio
import os
import ssl
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace
from tests.cluster.transport.certificates import Authority
from tests.support.polling import until
from tests.web.loopback import Echo, Listener, run

from perdure.admin.metrics import listener_statistics
from perdure.cluster.transport.authentication import TlsFiles, names_in_certificate
from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import InvalidConfiguration
from perdure.node.config.model import Config
from perdure.node.config.tls_settings import TlsConfig
from perdure.node.config.values import Address
from perdure.server.listeners import HttpListeners
from perdure.web.codec_selection import make_client_codec
from perdure.web.connection_pool import HttpClient
from perdure.web.request_stream import Origin


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> TlsFiles:
    return Authority("us").issue(tmp_path_factory.mktemp("tls"), "localhost", "localhost")


async def _ask(client: HttpClient, url: str, path: str, version: str) -> tuple[int, bytes]:
    scheme, _, address = url.rstrip("/").partition("://")
    host, _, port = address.partition(":")
    listener = Listener()
    origin = Origin(scheme, host, int(port), version)
    listener.stream = client.open(origin, "GET", path, [], listener)
    listener.stream.end()
    await listener.done.wait()
    assert listener.failure is None, listener.failure
    return listener.status, bytes(listener.body)


@pytest.mark.parametrize("is_required", [False, True])
def test_port_takes_plain_requests_until_tls_is_required(
    files: TlsFiles, is_required: bool
) -> None:
    async def work() -> None:
        tls = TlsConfig(
            certificate_file=files.certificate, key_file=files.key, required=is_required
        )
        listeners = HttpListeners(replace(Config(), tls=tls), SystemClock())
        address = Address("localhost", 0)
        url = await listeners.open(listener_statistics.Listener.INGRESS, Echo, address, None)
        assert url.startswith("https://localhost:")
        client = HttpClient(
            lambda version, is_secure: make_client_codec("auto", version, is_secure),
            SystemEntropy(),
            make_tls=lambda: ssl.create_default_context(cafile=files.authority),
        )
        for version in ("HTTP/1.1", "HTTP/2.0"):
            assert await _ask(client, url, "/Greeter/greet", version) == (200, b"")
            plain = url.replace("https", "http")
            status, body = await _ask(client, plain, "/Greeter/greet", version)
            assert status == (400 if is_required else 200)
            assert (b"this port requires TLS: use https://" in body) == is_required
            assert await _ask(client, plain, "/restate/health", version) == (200, b"")
        client.close()
        listeners.stop_accepting()
        await listeners.aclose()

    run(work)


def test_clients_may_show_a_certificate(files: TlsFiles) -> None:
    async def work() -> None:
        tls = TlsConfig(
            certificate_file=files.certificate,
            key_file=files.key,
            client_authority_file=files.authority,
        )
        listeners = HttpListeners(replace(Config(), tls=tls), SystemClock())
        echo = Echo()
        address = Address("localhost", 0)
        url = await listeners.open(
            listener_statistics.Listener.INGRESS, lambda: echo, address, None
        )
        trusting = ssl.create_default_context(cafile=files.authority)
        knowing = ssl.create_default_context(cafile=files.authority)
        knowing.load_cert_chain(files.certificate, files.key)
        for context, names in ((trusting, ()), (knowing, ("localhost",))):
            port = int(url.rstrip("/").rpartition(":")[2])
            reader, writer = await asyncio.open_connection("localhost", port, ssl=context)
            writer.write(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")
            assert (await reader.readline()).startswith(b"HTTP/1.1 200")
            session = echo.exchanges[-1].get_extra_info("ssl_object")
            assert names_in_certificate(session) == names
            writer.transport.abort()
        listeners.stop_accepting()
        await listeners.aclose()

    run(work)


@pytest.mark.parametrize(
    "tls",
    [
        TlsConfig(required=True),
        TlsConfig(certificate_file=Path("tls.crt")),
        TlsConfig(key_file=Path("tls.key")),
    ],
)
def test_incomplete_settings_are_refused(tls: TlsConfig) -> None:
    listeners = HttpListeners(replace(Config(), tls=tls), SystemClock())
    opening = listeners.open(listener_statistics.Listener.NODE, Echo, Address("127.0.0.1", 0), None)
    with pytest.raises(InvalidConfiguration, match=r"tls\.certificate-file and tls\.key-file"):
        asyncio.run(opening)


@pytest.mark.slow
def test_certificate_is_replaced_under_load(tmp_path: Path) -> None:
    """Each request has a connection of its own, and some meet a certificate without its key."""
    authority = Authority("ours")
    files = authority.issue(tmp_path / "used", "localhost", "localhost")
    others = [authority.issue(tmp_path / str(number), "x", "localhost") for number in range(8)]

    async def work() -> None:
        tls = TlsConfig(certificate_file=files.certificate, key_file=files.key)
        listeners = HttpListeners(replace(Config(), tls=tls), SystemClock())
        address = Address("localhost", 0)
        url = await listeners.open(listener_statistics.Listener.INGRESS, Echo, address, None)
        trusting = ssl.create_default_context(cafile=files.authority)
        serials = set[str]()
        is_over = False

        async def call() -> None:
            port = int(url.rstrip("/").rpartition(":")[2])
            while not is_over:
                reader, writer = await asyncio.open_connection("localhost", port, ssl=trusting)
                writer.write(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")
                assert (await reader.readline()).startswith(b"HTTP/1.1 200")
                serials.add(writer.get_extra_info("peercert")["serialNumber"])
                writer.transport.abort()

        async with asyncio.TaskGroup() as callers:
            for _ in range(4):
                callers.create_task(call())
            await until(lambda: len(serials) == 1)
            for number, other in enumerate(others, start=2):
                os.replace(other.certificate, files.certificate)
                await asyncio.sleep(0)
                os.replace(other.key, files.key)
                await until(lambda number=number: len(serials) == number)
            is_over = True
        listeners.stop_accepting()
        await listeners.aclose()

    run(work)


def test_bug_in_the_socket_keeper_reaches_the_exception_handler(tmp_path, monkeypatch) -> None:
    bug = RuntimeError("a bug")
    monkeypatch.setattr("perdure.server.listeners._keep_socket", AsyncMock(side_effect=bug))

    async def work() -> None:
        reports = []
        asyncio.get_running_loop().set_exception_handler(lambda _, report: reports.append(report))
        listeners, application = HttpListeners(Config(), SystemClock()), Echo()
        application.on_head = None
        listeners.hold_socket(tmp_path)
        await listeners.open_socket(application)
        try:
            await until(lambda: bool(reports))
        finally:
            await listeners.aclose()
        assert reports[0]["exception"] is bug

    asyncio.run(work())
