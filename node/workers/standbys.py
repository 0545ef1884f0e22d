"""Tracks which earlier versions the supervisors could restore, and tells them when to do so.

A supervisor holds a request open for as long as it has something to offer. Its workers aren't
involved, because the bad version may crash or freeze them.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from perdure.node.registry.model import Registry
from perdure.node.workers.withdrawal import choose_replacement

if TYPE_CHECKING:
    from perdure.core.processes.kept_versions import StandbyOffer

# How long an offer is held open. A supervisor's requests time out after ten seconds.
STANDBY_POLL_MS = 5_000
# How long an offer stays valid afterwards, while the supervisor renews it.
STANDBY_RENEWAL_MS = 1_000


class Standbys:
    """The offers that supervisors have made to this node."""

    def __init__(self, registry: Callable[[], Registry]) -> None:
        self._registry = registry
        self._offers: dict[object, StandbyOffer] = {}
        self._changed = asyncio.Event()

    def offers(self) -> "list[StandbyOffer]":
        return [*self._offers.values()]

    def on_registry_change(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def hold(self, offer: "StandbyOffer") -> str:
        """Waits for a rollback, and returns the deployment to restore, or "" after a timeout."""
        token, chosen = object(), ""
        self._offers[token] = offer
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(STANDBY_POLL_MS / 1000):
                    while not (chosen := self._choose(offer)):
                        await self._changed.wait()
        finally:
            loop = asyncio.get_running_loop()
            loop.call_later(STANDBY_RENEWAL_MS / 1000, self._offers.pop, token)
        return chosen

    def _choose(self, offer: "StandbyOffer") -> str:
        return choose_replacement(self._registry(), offer.running, offer.kept)
