"""Connections of commands to hosts with several addresses."""

import socket

import pytest
from tests.support.ports import free_port
from tests.web.loopback import silent_endpoint

from perdure.cli.connecting import connect


def _resolve_to(monkeypatch: pytest.MonkeyPatch, *endpoints: tuple[str, int]) -> None:
    found = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", endpoint) for endpoint in endpoints]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)


def test_first_address_that_answers_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    with silent_endpoint() as silent, socket.create_server(("127.0.0.1", 0)) as good:
        _resolve_to(monkeypatch, ("127.0.0.1", free_port()), silent, good.getsockname())
        with connect(("node.test", 1), 5.0) as sock:
            assert sock.getpeername() == good.getsockname()
            assert sock.gettimeout() == 5.0


def test_failure_of_all_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    _resolve_to(monkeypatch, ("127.0.0.1", free_port()), ("127.0.0.1", free_port()))
    with pytest.raises(ConnectionRefusedError):
        connect(("node.test", 1), 5.0)


def test_silent_address_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    with silent_endpoint() as silent:
        _resolve_to(monkeypatch, silent)
        with pytest.raises(TimeoutError):
            connect(("node.test", 1), 0.01)


def test_unsupported_address_family_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as good:
        families = (socket.AF_UNSPEC, socket.AF_INET)
        addresses = [(each, socket.SOCK_STREAM, 6, "", good.getsockname()) for each in families]
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: addresses)
        with connect(("node.test", 1), 5.0) as sock:
            assert sock.getpeername() == good.getsockname()
