"""Fetches journals through the admin API, for ``perdure check`` and ``perdure debug``."""

from http import HTTPStatus

import msgspec

from perdure.cli.admin_client import AdminClient
from perdure.sdk.errors import TerminalError

_TIMEOUT_S = 75.0


class _Refusal(msgspec.Struct):
    message: str = ""


class JournalClient(AdminClient):
    """An admin client that can also fetch binary responses."""

    def fetch(self, path: str) -> bytes:
        """Sends a GET request, and returns the raw response body.

        Raises:
            TerminalError: The node rejected the request.
            NodeUnreachable: The connection failed or timed out.
        """
        status, content = self._exchange("GET", path, None, _TIMEOUT_S)
        if status == HTTPStatus.OK:
            return content
        try:
            message = msgspec.json.decode(content, type=_Refusal).message
        except msgspec.DecodeError:
            message = ""
        raise TerminalError(message or f"GET {self.url}{path} returned {status}", code=status)


class JournalSource:
    """Adapts a ``JournalClient`` to the async interface that ``fetch_journals`` expects."""

    def __init__(self, client: JournalClient) -> None:
        self._client = client

    async def request(self, method: str, path: str, body: bytes, headers: dict[str, str]) -> bytes:
        return self._client.fetch(path)
