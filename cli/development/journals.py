"""Fetches journals through the admin API, for ``perdure check`` and ``perdure debug``."""

import threading
from copy import copy
from http import HTTPStatus

import msgspec

from perdure.cli.admin_client import AdminClient
from perdure.core.executor import PoolExecutor, run_in_executor
from perdure.embed.check.read_ahead import READ_AHEAD_COUNT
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

    def clone(self) -> "JournalClient":
        """Returns a client with its own connection. The two don't repeat each other's warnings."""
        client = copy(self)
        client._connection = None
        return client


class JournalSource:
    """Adapts a ``JournalClient`` to the async interface that ``fetch_journals`` expects.

    Concurrent requests run in separate threads. Each thread closes its connection when it exits.
    """

    def __init__(self, client: JournalClient) -> None:
        self._local = local = _ThreadClient(client)
        self._threads = PoolExecutor("journals", READ_AHEAD_COUNT, lambda: local.client.close())

    async def request(self, method: str, path: str, body: bytes, headers: dict[str, str]) -> bytes:
        return await run_in_executor(self._threads, lambda: self._local.client.fetch(path))

    def close(self) -> None:
        self._threads.close()


class _ThreadClient(threading.local):
    def __init__(self, original: JournalClient) -> None:
        self.client = original.clone()
