"""Only some users may use the admin API's Unix socket."""

import os
import socket
from typing import Any

import pytest

from perdure.access import local_user
from perdure.access.permissions import Permission
from perdure.core.unix_sockets import peer_user
from perdure.web.codec_interface import Headers, RequestHead
from perdure.web.exchange import Exchange


class Connection:
    """A connection through a socket, which keeps the statuses of responses."""

    is_http2 = False

    def __init__(self, connected: socket.socket) -> None:
        self.statuses: list[int] = []
        self._connected = connected

    def get_extra_info(self, name: str) -> Any:
        return self._connected if name == "socket" else None

    def respond(self, stream: int, status: int, headers: Headers, body: bytes) -> None:
        self.statuses.append(status)


def respond_to(connected: socket.socket) -> list[int]:
    """Returns the statuses of responses; none if the request may go on."""
    connection: Any = Connection(connected)
    head = RequestHead(1, b"GET", b"/version", [], False)
    exchange = Exchange(connection, head)
    local_user.admit_local_user(exchange)
    is_admin = exchange.caller is not None and exchange.caller.may(Permission.OWN)
    assert is_admin == (connected.family == socket.AF_UNIX and not connection.statuses)
    statuses: list[int] = connection.statuses
    return statuses


def test_only_the_nodes_user_and_root_are_served(monkeypatch: pytest.MonkeyPatch) -> None:
    one, other = socket.socketpair(socket.AF_UNIX)
    with one, other, socket.socket() as port:
        assert peer_user(one) == os.geteuid()
        assert respond_to(one) == []
        for user, statuses in ((0, []), (os.geteuid() + 1, [403])):
            monkeypatch.setattr(local_user, "peer_user", lambda _, user=user: user)
            assert respond_to(one) == statuses
        assert respond_to(port) == []  # a port has other credentials


def test_client_whose_user_is_unknown_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: socket.socket) -> int:
        raise OSError("Socket is not connected")

    monkeypatch.setattr(local_user, "peer_user", fail)
    with socket.socket(socket.AF_UNIX) as disconnected:
        assert respond_to(disconnected) == [403]
