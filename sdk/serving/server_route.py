"""Chooses how a worker connects to its server.

Requests go to the configured URL, unless the server offers a local Unix socket instead. The worker
opens its long-lived connection with a plain HTTP upgrade. If a proxy rejects that upgrade, the
worker falls back to WebSocket.
"""

import asyncio
import json
import os
from contextlib import suppress
from pathlib import Path

import perdure
from perdure.core.releases import PREVIOUS_RELEASE, RELEASE_HEADER
from perdure.core.secret import redact_refused
from perdure.core.text_files import explain_unreadable, read_text
from perdure.web.codec_interface import Headers
from perdure.web.upgrade import UNIX, Answer, send_alone, socket_path, upgrade_to_websocket

PROTOCOL = b"perdure-handlers"
SOCKET_HEADER = b"x-perdure-socket"
"""Advertises the server's Unix socket, where workers run by the same user need no API key."""
UPGRADE_SERVER = f"Upgrade it to perdure {PREVIOUS_RELEASE} or later before its workers"
_RELEASE = (RELEASE_HEADER.encode(), perdure.__version__.encode())
_TIMEOUT_S = 10.0
_BAD_REQUEST, _UNAUTHORIZED = 400, 401
_PLAIN, _WEBSOCKET = "plain upgrade", "WebSocket"
# A single successful fallback may only mean that the server came back between the two requests.
_FALLBACKS_TO_SWITCH = 2


class Refused(Exception):
    """The server, or a proxy in front of it, has rejected the worker."""


class ServerRoute:
    """Sends a worker's requests to the server at ``url``, and remembers which transport works."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._socket: tuple[str, int] | None = None  # the offered socket's path and owner UID
        self._upgrades = (_PLAIN, _WEBSOCKET)  # in the order in which they are tried
        self._last_upgrade = _PLAIN
        self._fallbacks = 0  # consecutive connections that needed the fallback

    def __str__(self) -> str:
        address = self._address() if self.is_local else redact_refused(self._url)
        return address + (" over WebSocket" if self._last_upgrade == _WEBSOCKET else "")

    @property
    def is_local(self) -> bool:
        """True if requests go to a Unix socket."""
        return socket_path(self._address()) is not None

    async def get(self, target: str) -> Answer:
        """Sends a GET request.

        Raises:
            OSError: The server can't be reached.
        """
        return await self._send("GET", target, [], b"")

    async def post(self, target: str, body: bytes) -> Answer:
        """Sends a POST request with a JSON body.

        Raises:
            OSError: The server can't be reached.
        """
        return await self._send("POST", target, [(b"content-type", b"application/json")], body)

    async def _send(self, method: str, target: str, headers: Headers, body: bytes) -> Answer:
        async with asyncio.timeout(_TIMEOUT_S):
            while True:
                url = self._current_url()
                answer = await send_alone(
                    url, method, target, [*headers, _RELEASE, *credentials()], body
                )
                if not self._switch_to_socket(answer):
                    return answer

    async def upgrade(self, target: str) -> Answer:
        """Opens the connection over which the server sends requests to this worker.

        Returns the server's response. Its ``transport`` field holds the connection, or None if the
        server itself rejected the worker.

        There are two kinds of upgrade, plain HTTP and WebSocket. A proxy may block one by returning
        an error, stripping headers, closing the connection or never responding. In all of these
        cases, the other kind is tried.

        Raises:
            OSError: The server can't be reached.
            Refused: Both kinds of upgrade failed.
        """
        failures: dict[str, str] = {}
        for kind in self._upgrades:
            try:
                answer = await self._upgrade(kind, target)
            except (ConnectionResetError, ConnectionAbortedError, TimeoutError) as error:
                if self.is_local:
                    raise
                failures[kind] = str(error) or "no response"
                continue
            if answer.transport is not None:
                self._remember(kind)
                return answer
            if is_from_ingress(answer) and answer.status != _BAD_REQUEST:
                return answer
            failures[kind] = _field(answer, "message") or f"status {answer.status}"
        reasons = "; ".join(f"{kind}: {reason}" for kind, reason in failures.items())
        raise Refused(
            f"can't upgrade the connection to {self._address()} ({reasons}). Check that the server "
            "is running and that proxies allow WebSocket"
        )

    def _remember(self, kind: str) -> None:
        """Records which kind of connection upgrade has succeeded: plain HTTP or WebSocket.

        If the second choice is needed ``_FALLBACKS_TO_SWITCH`` times in a row, it is tried first
        from then on.
        """
        self._last_upgrade = kind
        self._fallbacks = 0 if kind == self._upgrades[0] else self._fallbacks + 1
        if self._fallbacks == _FALLBACKS_TO_SWITCH:
            self._upgrades, self._fallbacks = self._upgrades[::-1], 0

    async def _upgrade(self, kind: str, target: str) -> Answer:
        async with asyncio.timeout(_TIMEOUT_S):
            while True:
                url, headers = self._current_url(), [_RELEASE, *credentials()]
                if kind == _WEBSOCKET:
                    answer = await upgrade_to_websocket(url, target, PROTOCOL, headers)
                else:
                    headers += [(b"connection", b"Upgrade"), (b"upgrade", PROTOCOL)]
                    answer = await send_alone(url, "GET", target, headers)
                if not self._switch_to_socket(answer):
                    return answer

    def _address(self) -> str:
        return self._url if self._socket is None else f"{UNIX}:{self._socket[0]}"

    def _current_url(self) -> str:
        """Returns the address to which the next request should go.

        If the server's Unix socket has disappeared or changed owner, this reverts to the configured
        URL.
        """
        if self._socket is not None and _owner(self._socket[0]) != self._socket[1]:
            self._socket = None
        return self._address()

    def _switch_to_socket(self, answer: Answer) -> bool:
        """Switches to the server's Unix socket if ``answer`` offers one.

        The offer must come in a 401 response, and the socket must be accessible. Returns whether
        the route changed.
        """
        if answer.status != _UNAUTHORIZED or self._socket is not None:
            return False
        path = os.fsdecode(dict(answer.headers).get(SOCKET_HEADER, b""))
        if os.access(path, os.W_OK) and (owner := _owner(path)) is not None:
            self._socket = path, owner
        return self._socket is not None


def credentials() -> Headers:
    """Returns the worker's authorization header in a list, which is empty if there is no token.

    The token comes from ``PERDURE_AUTH_TOKEN``, or else from ``PERDURE_AUTH_TOKEN_FILE``. The file
    is read on every call, in case the token has been rotated.

    Raises:
        OSError: The token file can't be read.
    """
    token, file = os.environ.get("PERDURE_AUTH_TOKEN"), os.environ.get("PERDURE_AUTH_TOKEN_FILE")
    if not token and file:
        try:
            token = read_text(Path(file))
        except ValueError as error:
            raise OSError(f"{file} {explain_unreadable(error)}") from error
    token = (token or "").removeprefix("\ufeff").strip()  # `$(cat file)` keeps a byte order mark
    return [(b"authorization", f"Bearer {token}".encode())] if token else []


def is_from_ingress(answer: Answer) -> bool:
    """Returns whether an error response comes from the server, rather than from a proxy."""
    return _field(answer, "source") == "ingress"


def refusal(answer: Answer) -> Refused:
    """Converts an unexpected response to a ``Refused`` error, with the server's message if any."""
    return Refused(
        _field(answer, "message")
        or f"the server responded with status {answer.status}: check that this is the address of "
        "its ingress"
    )


def _field(answer: Answer, name: str) -> str:
    with suppress(ValueError, KeyError, TypeError):
        return str(json.loads(answer.body)[name])
    return ""


def _owner(path: str) -> int | None:
    with suppress(OSError):
        return Path(path).stat().st_uid
    return None
