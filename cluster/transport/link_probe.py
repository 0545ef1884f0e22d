"""Watches a broken link, so that its relayed session can return once the link is stable."""

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress

from perdure.cluster.transport.session import Session
from perdure.core.errors import PerdureError

# The pause between attempts to connect over a broken link.
FABRIC_PROBE_RETRY_MS = 2_000


async def wait_until_stable(
    open_probe: Callable[[], AbstractAsyncContextManager[Session]], stable_s: int
) -> None:
    """Returns once a session from ``open_probe`` has missed no keep-alive for ``stable_s``."""
    while True:
        with suppress(PerdureError):  # The link is still broken.
            async with open_probe() as probe:
                if await _stays_responsive(probe, stable_s):
                    return
        await asyncio.sleep(FABRIC_PROBE_RETRY_MS / 1000)


async def _stays_responsive(session: Session, seconds: int) -> bool:
    for _ in range(seconds):
        await asyncio.sleep(1)
        if not session.is_responsive:
            return False
    return True
