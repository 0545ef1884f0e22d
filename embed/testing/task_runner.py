"""Runs the Django tasks that a test enqueues, for ``Durable.run_tasks``."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from functools import partial
from importlib import import_module
from typing import Any

from perdure.embed.testing.django_tasks import is_set_up
from perdure.embed.testing.engine_driver import EngineDriver
from perdure.embed.testing.errors import Stuck
from perdure.embed.testing.fixture_client import FixtureClient
from perdure.embed.testing.patches import Patches
from perdure.embed.testing.redirected_clients import context_outside_view
from perdure.sdk.client.async_client import Client
from perdure.sdk.client.sync_client import InlineRunner, SyncClient
from perdure.sdk.errors import Unreachable
from perdure.sdk.steps.django_tests import refuse

Requests = Mapping[str, Callable[[Client], Awaitable[object]]]


class TaskRunner:
    """Implements ``perdure.django.held_tasks.Runner`` on the test's engine."""

    def __init__(self, driver: EngineDriver, patches: Patches) -> None:
        self._driver, self._engine = driver, driver._engine
        self._patches = patches
        self._is_started = False
        self._unfinished: list[str] = []  # may include tasks that have finished since

    def run(self) -> None:
        """Starts to accept tasks, and skips time until all of them have finished."""
        if not is_set_up():
            raise RuntimeError('run_tasks() needs "perdure.django" in INSTALLED_APPS')
        driver = self._driver
        if not self._is_started:
            self._is_started = True
            held_tasks = import_module("perdure.django.held_tasks")
            held_tasks.start_running(self, self._patches.setattr)
        if not self._are_finished():
            driver._do(driver._settle(None, None, self._are_finished))
        if not self._are_finished():
            raise Stuck("; ".join(driver.find_reasons()))

    def send(self, requests: Requests) -> None:
        send = partial(self._send, requests)
        if self._driver._is_called_back:  # the caller may be blocking the loop, so don't wait
            self._engine.loop.call_soon_threadsafe(self._engine.start_task, send())
        else:
            self._block(partial(self._driver._request, send, skips_time=False))

    def connect(self, *, is_admin: bool = False) -> SyncClient:
        if asyncio._get_running_loop() is self._engine.loop:
            refuse("get_result would block the test's engine. Use aget_result or arefresh instead")

        async def run(function: Callable[[], Any]) -> Any:
            return self._block(function)

        client = FixtureClient(self._driver, run, is_admin=is_admin)
        return SyncClient(client=client, runner=InlineRunner())

    async def _send(self, requests: Requests) -> None:
        for id, request in requests.items():
            # The request already has the context variables that were captured at ``enqueue``.
            await asyncio.create_task(self._retry(request), context=Context())
            self._unfinished.append(id)

    async def _retry(self, request: Callable[[Client], Awaitable[object]]) -> object:
        while True:
            try:
                return await request(self._engine.ingress)
            except Unreachable:  # a simulated crash
                await self._engine.wait_up()

    def _block(self, function: Callable[[], Any]) -> Any:
        """Calls a function that runs the engine.

        In an async test, the caller is blocking either the test's event loop or the thread that
        runs its queries. Async steps therefore stay on the engine's loop in the meantime.
        """
        hooks, context = self._driver._hooks, context_outside_view()
        run_async, hooks.run_async = hooks.run_async, None
        try:
            if asyncio._get_running_loop() is None:
                return context.run(function)
            with ThreadPoolExecutor(1) as thread:  # event loops can't be nested
                return thread.submit(context.run, function).result()
        finally:
            hooks.run_async = run_async

    def _are_finished(self) -> bool:
        while self._unfinished and not self._engine.is_in_flight(self._unfinished[-1]):
            self._unfinished.pop()
        return not self._unfinished
