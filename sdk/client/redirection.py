"""Redirects ``perdure.django`` clients to the server that the pytest fixture runs.

This module is in the SDK because the Django integration and the fixture must not import each other.
"""

from datetime import datetime
from typing import Protocol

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
