"""Redirects ``perdure.django`` clients and outboxes to the server that the pytest fixture runs.

This module is in the SDK because the Django integration and the fixture must not import each other.
"""

from datetime import datetime
from typing import Any, Protocol

from perdure.sdk.client.async_client import Client


class Engine(Protocol):
    """The in-process server that the pytest fixture runs for a test."""

    def connect(self, *, is_admin: bool = False) -> Client:
        """Returns a client for the engine's ingress, or for its admin API if ``is_admin`` is set.

        The client's coroutines block instead of suspending, so they don't need an event loop.
        """

    def now(self) -> datetime:
        """Returns the time on the engine's clock."""


engine: Engine | None = None
"""The engine of the running test, if it uses the fixture."""


class OutboxReader(Protocol):
    """Takes the place of an outbox's subscription during a test."""

    @property
    def serves_app(self) -> bool:
        """True if the test serves an ``App``. Otherwise, its handlers have no payload codec."""

    def now(self) -> datetime:
        """Returns the time on the engine's clock."""

    async def insert(self, connection: Any, table: str, statement: str, row: Any) -> None:
        """Runs the ``statement`` that inserts ``row``, and delivers the row if it is committed."""


outbox: OutboxReader | None = None
"""The outbox reader of the running test, if it uses the fixture."""
