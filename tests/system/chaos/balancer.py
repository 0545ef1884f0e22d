"""A load balancer that follows the nodes' readiness checks.

Readiness steers only new connections, as with a Kubernetes Service, so an unready node has to shed
its clients itself. A request is abandoned only if its node stops answering the checks altogether,
which stands in for TCP keepalive. A timeout would hide a node that can't serve what it accepts.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from itertools import count

from tests.support.calls import (
    KeptConnection,
    NoResponse,
    Response,
    kept_connection,
    request,
)
from tests.system.process.driver import pause

_CHECK_SECONDS = 0.5
_CHECK_TIMEOUT_SECONDS = 3.0
_UNREADY_SECONDS = 3.0  # the timeout of a request that is sent to an unready node
_REQUESTS_PER_CONNECTION_MAX = 20  # so that a restarted node soon gets clients again

Send = Callable[[int], Awaitable[Response]]  # sends a request to the given ingress port


class Balancer:
    """Sends requests to the nodes in turn. Nodes are identified by their ingress ports."""

    def __init__(self, ports: Sequence[int]) -> None:
        self.ready = set(ports)
        self.responsive = set(ports)
        self._idle = deque[KeptConnection]()
        self._ports = ports
        self._turns, self._any_turns = count(), count()

    async def check_readiness(self, done: asyncio.Event) -> None:
        """Keeps ``ready`` and ``responsive`` up to date until ``done`` is set."""

        async def follow(port: int) -> None:
            while not done.is_set():
                status = await _check(port)
                (self.ready.add if status == 200 else self.ready.discard)(port)
                (self.responsive.add if status else self.responsive.discard)(port)
                await pause(done, _CHECK_SECONDS)

        await asyncio.gather(*map(follow, self._ports))

    def close(self) -> None:
        while self._idle:
            self._idle.pop().close()

    async def send(self, send: Send) -> Response:
        """Sends a request on an idle connection, or else on a new one to the next ready node.

        Raises:
            NoResponse: No node is ready, the connection failed, or the node went silent.
        """
        connection = self._take_connection()
        token = kept_connection.set(connection)
        try:
            response = await _send_while_in(self.responsive, send, connection.port, _CHECK_SECONDS)
        except BaseException:
            connection.close()
            raise
        finally:
            kept_connection.reset(token)
        self._idle.append(connection)
        return response

    async def send_to_any(self, send: Send) -> Response:
        """Sends a request to the next node. An unready node's responses must be correct too."""
        port = self._ports[next(self._any_turns) % len(self._ports)]
        return await _send_while_in(self.ready, send, port, _UNREADY_SECONDS)

    def _take_connection(self) -> KeptConnection:
        while self._idle:
            connection = self._idle.popleft()
            if connection.is_open and connection.request_count < _REQUESTS_PER_CONNECTION_MAX:
                return connection
            connection.close()
        if not self.ready:
            raise NoResponse("no node is ready")
        return KeptConnection(sorted(self.ready)[next(self._turns) % len(self.ready)])


async def _send_while_in(
    ports: set[int], send: Send, port: int, interval_seconds: float
) -> Response:
    response = asyncio.ensure_future(send(port))
    try:
        while True:
            await asyncio.wait((response,), timeout=interval_seconds)
            if response.done():
                return response.result()
            if port not in ports:
                raise NoResponse("the node is failing its checks")
    finally:
        response.cancel()


async def _check(port: int) -> int | None:
    """Returns the status of a node's readiness check, or None if there is no response."""
    try:
        async with asyncio.timeout(_CHECK_TIMEOUT_SECONDS):
            return (await request(port, "GET", "/ready")).status
    except (NoResponse, TimeoutError):
        return None
