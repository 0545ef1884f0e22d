"""Runs an OIDC issuer together with the component that fetches its keys."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

from msgspec.structs import replace
from tests.access.oidc_issuer import AUDIENCE, OidcIssuer, SigningKey

from perdure.access.issuers import Issuers
from perdure.access.rules import Issuer, RuleText, read_rules
from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy


class Clock(SystemClock):
    """Goes on when tests add time. Monotonic time also goes on by itself."""

    def __init__(self) -> None:
        self._began_at_ms = super().now_ms()
        self.added_ms = 0

    def now_ms(self) -> int:
        return self._began_at_ms + self.added_ms

    def monotonic(self) -> float:
        return super().monotonic() + self.added_ms / 1000


@asynccontextmanager
async def followed(
    clock: Clock | None = None, **changes: Any
) -> AsyncGenerator[tuple[Issuers, OidcIssuer]]:
    """Yields an issuer on loopback, and what a node knows of it."""
    server = OidcIssuer(SigningKey())
    await server.start()
    issuers = Issuers(clock or SystemClock(), SystemEntropy())
    rules = read_rules([RuleText(when={"groups": "shop"}, role="caller")])
    issuer = Issuer(url=server.url, audience=AUDIENCE, rules=rules)
    issuers.replace({"corp": replace(issuer, **changes)})
    task = asyncio.create_task(issuers.run())
    try:
        yield issuers, server
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
        await server.stop()


def has_tried(issuers: Issuers) -> Callable[[], bool]:
    def check() -> bool:
        (status,) = issuers.status()
        return bool(status.key_count or status.failure)

    return check
