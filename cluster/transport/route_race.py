"""Dials a node over several routes at staggered times, like Happy Eyeballs (RFC 8305).

A link that drops packets fails only by timing out, so trying one route after another would take
five seconds for each.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from perdure.cluster.protocol.handshake import RejectedByPeer
from perdure.cluster.protocol.message_codec import Peer
from perdure.cluster.protocol.routes import DIRECT, Route
from perdure.cluster.transport.handshake import is_rejection
from perdure.cluster.transport.network import ConnectionBroken, FrameStream
from perdure.core.errors import PerdureError

# Each attempt has this head start over the next. A relayed attempt needs at least two handshakes,
# so it doesn't overtake a direct one that is merely slow.
FABRIC_HEAD_START_MS = 400
# The maximum number of relayed attempts in one race.
FABRIC_DETOURS_MAX = 8


class Connected(NamedTuple):
    """A stream whose handshake is complete."""

    stream: FrameStream
    peer: Peer
    route: Route


class RouteRace:
    """One round of attempts to connect to a node.

    Args:
        dial: Connects over a route. It must not wait after sending the last handshake message.
        find_detour: Returns a relayed route other than the given ones, if there is one.
    """

    def __init__(
        self,
        dial: Callable[[Route], Awaitable[tuple[FrameStream, Peer]]],
        find_detour: Callable[[Sequence[Route]], Route | None],
    ) -> None:
        self._dial = dial
        self._find_detour = find_detour
        self._attempts: list[asyncio.Task[None]] = []
        self._pending: list[Route] = []
        self._detour_count = 0
        self._is_settled = asyncio.Event()
        self._winner: Connected | None = None
        self._is_decided = False

    async def run(self, *, prefers_detour: bool) -> Connected | None:
        """Returns the first connection that succeeds, or None if all attempts fail."""
        try:
            await self._start_attempts(prefers_detour)
            for attempt in self._attempts:
                if attempt.done() and not attempt.cancelled():
                    attempt.result()  # Propagate any unexpected exception.
        except BaseException:  # bulkhead: raised again
            self._decide()
            if self._winner is not None:
                self._winner.stream.close()
            await asyncio.gather(*self._attempts, return_exceptions=True)
            raise
        return self._winner

    async def _start_attempts(self, prefers_detour: bool) -> None:
        detour = self._next_detour()
        knows_detour = detour is not None
        if prefers_detour and detour is not None:
            await self._start(detour)
        if not self._is_decided:
            await self._start(DIRECT)
        while not self._is_decided:
            detour = self._next_detour()
            if not self._pending and (detour is None or self._detour_count):
                return
            if detour is None:
                await self._wait()
            else:
                # If the node has only just become reachable, the direct link may work again too.
                await self._start(detour if knows_detour else DIRECT)
                knows_detour = True

    def _next_detour(self) -> Route | None:
        return self._find_detour(self._pending) if self._detour_count < FABRIC_DETOURS_MAX else None

    async def _start(self, route: Route) -> None:
        """Starts an attempt, and gives it its head start."""
        self._detour_count += bool(route)
        self._pending.append(route)
        self._attempts.append(asyncio.create_task(self._attempt(route)))
        await self._wait()

    async def _wait(self) -> None:
        self._is_settled.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(FABRIC_HEAD_START_MS / 1000):
                await self._is_settled.wait()

    async def _attempt(self, route: Route) -> None:
        try:
            self._winner = Connected(*await self._dial(route), route)
            self._decide()
        except (ConnectionBroken, RejectedByPeer, PerdureError) as failure:
            # A rejection shows that the link works, and a relay must not be a way around it.
            if route == DIRECT and is_rejection(failure):
                self._decide()
        finally:
            self._pending.remove(route)
            if self._is_decided or not self._pending:
                self._is_settled.set()

    def _decide(self) -> None:
        """Cancels the other attempts at once, because a second session would replace the first."""
        if not self._is_decided:
            self._is_decided = True
            for attempt in self._attempts:
                if attempt is not asyncio.current_task():
                    attempt.cancel()
