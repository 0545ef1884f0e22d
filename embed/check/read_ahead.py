"""Overlaps the round trips of admin API requests whose responses are processed one by one."""

import asyncio
from collections.abc import Iterable
from itertools import islice
from typing import Protocol

# Hides most of a distant server's latency. It also bounds the responses that are held in memory.
READ_AHEAD_COUNT = 16


class Admin(Protocol):
    """A client for the admin API: either ``perdure.Client`` or the command line's client."""

    async def request(
        self, method: str, path: str, body: bytes, headers: dict[str, str]
    ) -> bytes: ...


class ReadAhead:
    """An ``Admin`` for a caller that is going to GET each of ``paths``, in that order.

    An early response is used only once. Its error is raised when the caller requests that path, so
    results don't depend on the order in which responses arrive. Other requests are passed through.
    """

    def __init__(self, admin: Admin, paths: Iterable[str]) -> None:
        self._admin = admin
        self._paths = iter(dict.fromkeys(paths))
        self._responses: dict[str, asyncio.Task[bytes]] = {}

    async def request(self, method: str, path: str, body: bytes, headers: dict[str, str]) -> bytes:
        for upcoming in islice(self._paths, READ_AHEAD_COUNT - len(self._responses)):
            request = self._admin.request("GET", upcoming, b"", {})
            self._responses[upcoming] = asyncio.create_task(request)
        if method == "GET" and path in self._responses:
            return await self._responses.pop(path)
        return await self._admin.request(method, path, body, headers)

    async def aclose(self) -> None:
        """Cancels the requests whose responses are no longer needed."""
        for response in self._responses.values():
            response.cancel()
        await asyncio.gather(*self._responses.values(), return_exceptions=True)
