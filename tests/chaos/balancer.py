"""A load balancer that follows the nodes' readiness checks.

It waits for a ready node indefinitely. Trying another node after a timeout would hide a node that
accepts requests but can't serve them.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from itertools import count

from tests.process.calls import NoResponse, Response, request
from tests.process.driver import pause

_CHECK_SECONDS = 0.5
_CHECK_TIMEOUT_SECONDS = 3.0
_UNREADY_SECONDS = 3.0  # the timeout of a request that is sent to an unready node

Send = Callable[[int], Awaitable[Response]]  # sends a request to the given ingress port


class Balancer:
    """Sends requests to the nodes in turn. Nodes are identified by their ingress ports."""

    def __init__(self, ports: Sequence[int]) -> None:
        self.ready = set(ports)
        self._ports = ports
        self._turns, self._any_turns = count(), count()

    async def check_readiness(self, done: asyncio.Event) -> None:
        """Keeps ``ready`` up to date until ``done`` is set."""

        async def follow(port: int) -> None:
            while not done.is_set():
                if await _is_ready(port):
                    self.ready.add(port)
                else:
                    self.ready.discard(port)
                await pause(done, _CHECK_SECONDS)

        await asyncio.gather(*map(follow, self._ports))

    async def send(self, send: Send) -> Response:
        """Sends a request to the next ready node.

        Raises:
            NoResponse: No node is ready, the connection failed, or the node became unready.
        """
        if not self.ready:
            raise NoResponse("no node is ready")
        port = sorted(self.ready)[next(self._turns) % len(self.ready)]
        return await self._send_while_ready(send, port, _CHECK_SECONDS)

    async def send_to_any(self, send: Send) -> Response:
        """Like ``send``, but includes unready nodes, whose responses must be correct too."""
        port = self._ports[next(self._any_turns) % len(self._ports)]
        return await self._send_while_ready(send, port, _UNREADY_SECONDS)

    async def _send_while_ready(self, send: Send, port: int, interval_seconds: float) -> Response:
        response = asyncio.ensure_future(send(port))
        try:
            while True:
                await asyncio.wait((response,), timeout=interval_seconds)
                if response.done():
                    return response.result()
                if port not in self.ready:
                    raise NoResponse("the node isn't ready")
        finally:
            response.cancel()


async def _is_ready(port: int) -> bool:
    try:
        async with asyncio.timeout(_CHECK_TIMEOUT_SECONDS):
            return (await request(port, "GET", "/ready")).status == 200
    except (NoResponse, TimeoutError):
        return False
