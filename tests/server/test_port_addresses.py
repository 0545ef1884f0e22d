"""The addresses that a node gives its workers, and the URLs that they derive from them."""

import os

import pytest

from perdure.admin.metrics.listener_statistics import Listener
from perdure.core.processes.own_server import (
    ServerAddresses,
    own_admin_url,
    own_ingress_url,
    set_own_server,
)
from perdure.node.config.model import AdminConfig, Config, IngressConfig, TlsConfig
from perdure.node.config.values import Address
from perdure.server.port_addresses import find_addresses

PROXY = "https://durable.test/prefix"


@pytest.fixture(autouse=True)
def _own_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", {**os.environ})


def configure(host: str, advertised: str | None = None, *, requires_tls: bool = False) -> Config:
    return Config(
        ingress=IngressConfig(bind_address=Address(host, 0), advertised_address=advertised),
        admin=AdminConfig(bind_address=Address(host, 9071), advertised_address=advertised),
        tls=TlsConfig(required=requires_tls),
    )


def find_urls(config: Config, connect_url: str) -> tuple[str, str]:
    set_own_server(find_addresses(config, {Listener.INGRESS: 8081}), connect_url)
    return own_ingress_url(), own_admin_url()


@pytest.mark.parametrize(
    ("host", "local"), [("0.0.0.0", "localhost"), ("::1", "[::1]"), ("10.0.0.7", "10.0.0.7")]
)
def test_local_worker_uses_the_bound_ports(host: str, local: str) -> None:
    urls = find_urls(configure(host, PROXY), "unix:/run/admin.sock")
    assert urls == (f"http://{local}:8081", f"http://{local}:9071")


def test_local_worker_uses_the_advertised_name_if_tls_is_required() -> None:
    config = configure("0.0.0.0", PROXY, requires_tls=True)
    assert find_urls(config, "unix:/run/admin.sock") == (PROXY, PROXY)


@pytest.mark.parametrize(
    ("config", "connect_url", "admin_url"),
    [
        (configure("0.0.0.0"), "http://node.test:8081", "http://node.test:9071"),
        (configure("::"), "https://[fd00::7]/prefix", "https://[fd00::7]:9071"),
        (configure("0.0.0.0", PROXY), "http://node.test:8081", PROXY),
        (configure("10.0.0.7"), "http://node.test:8081", "http://10.0.0.7:9071"),
        (configure("127.0.0.1"), "https://proxy.test", "http://127.0.0.1:9071"),
    ],
)
def test_remote_worker_finds_the_admin_api(
    config: Config, connect_url: str, admin_url: str
) -> None:
    assert find_urls(config, connect_url) == (connect_url, admin_url)


def test_worker_of_an_older_node_knows_only_the_ingress() -> None:
    set_own_server(ServerAddresses(), "http://node.test:8081")
    assert (own_ingress_url(), own_admin_url()) == ("http://node.test:8081", "")
