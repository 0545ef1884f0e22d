"""The client behind ``durable.client`` and ``durable_async.client``.

A test's engine doesn't run in the background. Instead, each request runs the engine until idle.
If a step makes the request, the test is already running the engine, which only has to answer.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextvars import ContextVar
from datetime import datetime
from functools import partial
from typing import Any

from perdure.embed.embedded_node import URL
from perdure.embed.testing.engine_driver import EngineDriver
from perdure.embed.testing.errors import Stuck
from perdure.embed.testing.step_requests import find_calling_step
from perdure.sdk.client.async_client import Client
from perdure.sdk.client.loop_pools import check_outside_handler
from perdure.sdk.client.responses import RetriedResponse
from perdure.sdk.errors import Unreachable
from perdure.sdk.steps.django_tests import refuse
from perdure.sdk.steps.step_attempt import StepAttempt
from perdure.web.buffered_response import WholeResponse

RunBlocking = Callable[[Callable[[], Any]], Awaitable[Any]]
"""Calls a blocking function on the thread of the test's engine."""
is_awaited_by_engine = ContextVar("is_awaited_by_engine", default=False)
"""True in the steps and callbacks that the engine runs on an async test's event loop."""
_Request = Coroutine[Any, Any, WholeResponse]


async def run_here(function: Callable[[], Any]) -> Any:
    """Calls ``function`` on the current thread, where a synchronous test runs its engine."""
    return function()


class FixtureClient(Client):
    """A client that sends requests to the test's current engine.

    Requests go to the ingress, or to the admin API if ``is_admin`` is True. The coroutines block
    instead of suspending, so they need no event loop.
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

        check_outside_handler("a client")
        if self._is_called_back():
            step = find_calling_step() if wait_s != 0 else None
            request = partial(self._serve, send, step, may_repeat)
            if self._is_called_by_stub():
                return self._serve_stub(request, skips_time=wait_s != 0)
            return await self._hand_over(request)
        response: WholeResponse = await self._run(
            partial(self._driver._request, send, skips_time=wait_s != 0)
        )
        return response

    def _is_called_back(self) -> bool:
        return self._driver._is_called_back

    def _is_called_by_stub(self) -> bool:
        loop = self._driver._engine.loop
        return asyncio._get_running_loop() is loop and loop.stubs.is_caller

    def _serve_stub(self, request: Callable[[], _Request], *, skips_time: bool) -> WholeResponse:
        """Runs the engine from inside a synchronous stub, until its request is answered."""
        engine = self._driver._engine
        response = engine.loop.create_task(request())
        try:
            if skips_time:
                engine.settle_for_stub(response)
            else:
                engine.loop.stubs.run_until(response)
        except Stuck as error:
            refuse(str(error))
        finally:
            is_answered = not response.cancel()
        if not is_answered:
            refuse(
                "a stub is waiting for a result that the handlers can't produce without the test. "
                f"Use `send` in the stub instead. {engine.describe_waits()}".strip()
            )
        return response.result()

    async def _hand_over(self, request: Callable[[], _Request]) -> WholeResponse:
        """Runs a request on the engine's loop, and waits for the response."""
        if asyncio._get_running_loop() is self._driver.loop:
            refuse(
                "durable.client would block the event loop of the test's engine. Use it in a "
                "synchronous step or with asyncio.to_thread, or await durable_async.client instead"
            )
        return asyncio.run_coroutine_threadsafe(request(), self._driver.loop).result()

    async def _serve(
        self, send: Callable[[], _Request], step: StepAttempt | None, may_repeat: bool
    ) -> WholeResponse:
        """Sends a step's request. Like a real client, it retries if the engine crashes."""
        engine, has_crashed = self._driver._engine, False
        while engine.is_open:
            await engine.wait_up()
            ingress = engine.ingress
            try:
                response = await engine.step_requests.serve(send, step)
            except Unreachable:
                has_crashed = not engine.is_up or engine.ingress is not ingress
                if not (has_crashed and may_repeat):
                    raise
            else:
                if has_crashed:
                    return RetriedResponse(response.status, response.headers, response.body)
                return response
        raise Unreachable("the test's engine has stopped")

    async def _pause(self, seconds: float) -> None:
        """Skips the client's delay between polls or retries.

        Waiting would achieve nothing, because each request runs the test's engine until it is idle.
        """

    def _connect_admin(self, kind: type[Client] | None = None) -> Client:
        return type(self)(self._driver, self._run, is_admin=True)

    def _now(self) -> datetime:
        return self._driver.now


class AsyncFixtureClient(FixtureClient):
    """The client of an async test, which never blocks an event loop."""

    def _is_called_back(self) -> bool:
        # The test's own requests may overlap, and each of them has to run the engine.
        is_awaited = is_awaited_by_engine.get() and self._driver.loop.is_running()
        return is_awaited or find_calling_step() is not None

    async def _hand_over(self, request: Callable[[], _Request]) -> WholeResponse:
        response = asyncio.run_coroutine_threadsafe(request(), self._driver.loop)
        return await asyncio.wrap_future(response)
