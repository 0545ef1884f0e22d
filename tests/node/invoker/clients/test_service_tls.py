"""TLS towards services that have certificates of a private authority, and ask for one."""

import os
import ssl
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.cluster.transport.certificates import Authority
from tests.support.polling import until
from tests.web.loopback import Echo, run, send_request

from perdure.cluster.transport.authentication import names_in_certificate
from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import InvalidConfiguration
from perdure.node.builtin.services import BuiltinServices
from perdure.node.config.invoker_settings import InvokerConfig
from perdure.node.config.model import Config
from perdure.node.invoker.clients.service_clients import open_service_clients
from perdure.node.invoker.clients.service_tls import ServiceTls
from perdure.web.codec_selection import make_server_codec
from perdure.web.request_stream import Origin
from perdure.web.server import Exchange, HttpServer
from perdure.web.tls import ServerTls


class _Service(Echo):
    """Responds with the names in the client's certificate."""

    def on_exchange(self, exchange: Exchange) -> None:
        names = names_in_certificate(exchange.get_extra_info("ssl_object"))
        exchange.respond(200, [(b"connection", b"close")], ",".join(names or ()).encode())


def test_service_and_node_know_each_other(tmp_path: Path) -> None:
    authority = Authority("ours")
    service, node, renewed = (
        authority.issue(tmp_path / name, name, "localhost") for name in ("service", "old", "new")
    )
    invoker = InvokerConfig(
        tls_authority_file=node.authority,
        tls_certificate_file=node.certificate,
        tls_key_file=node.key,
    )
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=service.authority)
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(service.certificate, service.key)

    async def work() -> None:
        server = HttpServer(_Service(), partial(make_server_codec, "auto"), SystemClock())
        port = await server.listen("127.0.0.1", 0, tls=ServerTls(lambda: context))
        clients = open_service_clients(
            replace(Config(), invoker=invoker), SystemClock(), SystemEntropy(), BuiltinServices()
        )

        async def name_seen() -> str:
            asked = send_request(clients.client, Origin("https", "localhost", port, "HTTP/1.1"))
            await asked.done.wait()
            assert asked.failure is None, asked.failure
            await until(lambda: not server.connections)  # the next request gets a new one
            return bytes(asked.body).decode()

        assert await name_seen() == "old,localhost"
        os.replace(renewed.certificate, node.certificate)
        assert await name_seen() == "old,localhost"  # until the key fits
        os.replace(renewed.key, node.key)
        assert await name_seen() == "new,localhost"
        clients.close()
        await server.aclose(0.0)

    run(work)


def test_authorities_of_the_system_stay_trusted(tmp_path: Path) -> None:
    files = Authority("ours").issue(tmp_path, "service")
    system = ssl.create_default_context().cert_store_stats()["x509_ca"]
    context = ServiceTls(InvokerConfig(tls_authority_file=files.authority)).make_context()
    assert context.cert_store_stats()["x509_ca"] == system + 1


@pytest.mark.parametrize(
    ("config", "words"),
    [
        (InvokerConfig(tls_certificate_file=Path("node.pem")), "must be used together"),
        (InvokerConfig(tls_authority_file=Path("/nowhere/ca.pem")), "can't read /nowhere/ca.pem"),
    ],
)
def test_unusable_files_prevent_the_start(config: InvokerConfig, words: str) -> None:
    with pytest.raises(InvalidConfiguration, match=words):
        ServiceTls(config)
