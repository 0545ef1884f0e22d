"""A blocking client for the admin API of a node on the same machine."""

import asyncio

import msgspec

from perdure.sdk.errors import TerminalError, Unreachable
from perdure.sdk.serving.server_route import refusal
from perdure.web.upgrade import send_alone, socket_path

_REQUEST_TIMEOUT_S = 60.0  # the server may connect to a database before it responds
_FAILED, _UNAVAILABLE = 300, 503


def is_socket_url(url: str) -> bool:
    return socket_path(url) is not None


class SocketClient(msgspec.Struct, frozen=True):
    """Sends admin requests through a node's Unix socket, which needs no API key."""

    url: str

    def request(self, method: str, path: str, body: bytes, headers: dict[str, str]) -> bytes:
        fields = [(name.encode(), text.encode()) for name, text in headers.items()]
        sending = send_alone(self.url, method, path, fields, body)
        try:
            answer = asyncio.run(asyncio.wait_for(sending, _REQUEST_TIMEOUT_S))
        except OSError as error:
            raise Unreachable(str(error)) from error
        if answer.status == _UNAVAILABLE:
            raise Unreachable(str(refusal(answer)))
        if answer.status >= _FAILED:
            raise TerminalError(str(refusal(answer)), code=answer.status)
        return answer.body
