"""Connects the ``perdure.django`` clients to the ``durable`` fixture's engine."""

import sys
from collections.abc import Callable
from contextvars import Context, copy_context
from datetime import datetime
from typing import Any

from perdure.embed.testing.engine_driver import EngineDriver
from perdure.embed.testing.fixture_client import FixtureClient
from perdure.sdk.client import redirection
from perdure.sdk.client.async_client import Client

_ASGIREF_VARIABLES = (
    "asgiref.local",
    "deadlock_context",
    "async_single_thread_context",
    "thread_sensitive_context",
)


def redirect_clients(driver: EngineDriver) -> Callable[[], None]:
    """Routes requests from ``perdure.django.client`` and ``aclient`` to the test's engine.

    Returns a function that ends the redirection. This also clears ``client.sent``.
    """
    if delivery := sys.modules.get("perdure.django.delivery"):
        delivery.sent.clear()
    previous, redirection.engine = redirection.engine, _Engine(driver)
    previous_outbox, redirection.outbox = redirection.outbox, driver._outbox

    def restore() -> None:
        redirection.engine, redirection.outbox = previous, previous_outbox
        driver._outbox.close()

    return restore


class _Engine:
    def __init__(self, driver: EngineDriver) -> None:
        self._driver = driver

    def connect(self, *, is_admin: bool = False) -> Client:
        return FixtureClient(self._driver, _run_outside_view, is_admin=is_admin)

    def now(self) -> datetime:
        return self._driver.now


async def _run_outside_view(function: Callable[[], Any]) -> Any:
    return context_outside_view().run(function)


def context_outside_view() -> Context:
    """Returns a copy of the current context without asgiref's variables.

    A step must not inherit these variables from an async view. Otherwise, ``sync_to_async`` calls
    in the step would wait for the view's thread and deadlock.
    """
    context = Context()
    for variable, value in copy_context().items():
        if variable.name not in _ASGIREF_VARIABLES:
            context.run(variable.set, value)
    return context
