"""The client behind ``durable.client`` and ``durable_async.client``.

A test's engine doesn't run in the background. Instead, each request runs the engine until idle.
"""

from collections.abc import Awaitable, Callable, Mapping
from datetime import datetime
from functools import partial
from typing import Any

from perdure.embed.embedded_node import URL
from perdure.embed.testing.engine_driver import EngineDriver
from perdure.sdk.client.async_client import Client
from perdure.web.buffered_response import WholeResponse

RunBlocking = Callable[[Callable[[], Any]], Awaitable[Any]]
"""Calls a blocking function on the thread of the test's engine."""


async def run_here(function: Callable[[], Any]) -> Any:
    """Calls ``function`` on the current thread, where a synchronous test runs its engine."""
    return function()


class FixtureClient(Client):
    """A client that sends requests to the test's current engine.

    Requests go to the ingress, or to the admin API if ``is_admin`` is True.
    """

    def __init__(self, driver: EngineDriver, run: RunBlocking, *, is_admin: bool = False) -> None:
        super().__init__(URL, codec=driver._services.payloads)
        self._driver = driver
        self._run = run
        self._is_admin = is_admin

    async def fetch(
        self,
        method: str,
        path: str,
        body: bytes,
        headers: Mapping[str, str],
        *,
        may_repeat: bool = True,
        wait_s: float | None = 0,
        limit_s: float | None = None,
    ) -> WholeResponse:
        async def send() -> WholeResponse:
            engine = self._driver._engine
            client = engine.admin if self._is_admin else engine.ingress
            # The clock skips ahead only to the times that the engine knows about.
            alarm = None if limit_s is None else engine.loop.create_task(engine.pause(limit_s))
            try:
                return await client.fetch(
                    method,
                    path,
                    body,
                    headers,
                    may_repeat=may_repeat,
                    wait_s=wait_s,
                    limit_s=limit_s,
                )
            finally:
                if alarm is not None:
                    alarm.cancel()

        response: WholeResponse = await self._run(
            partial(self._driver._request, send, skips_time=wait_s != 0)
        )
        return response

    async def _pause(self, seconds: float) -> None:
        """Skips the client's delay between polls or retries.

        Waiting would achieve nothing, because each request runs the test's engine until it is idle.
        """

    def _connect_admin(self, kind: type[Client] | None = None) -> Client:
        return FixtureClient(self._driver, self._run, is_admin=True)

    def _now(self) -> datetime:
        return self._driver.now
