"""Happy Eyeballs (RFC 8305), for connecting to a host that has several addresses.

Connection attempts are staggered, and the first to succeed wins. uvloop doesn't implement this.
"""

import asyncio
import socket
from collections import deque
from contextlib import ExitStack
from itertools import chain, zip_longest

from perdure.core.limits import CONNECT_NEXT_ADDRESS_MS

Endpoint = tuple[str, int]
"""An IP address and a port."""


async def connect(
    endpoints: list[Endpoint], delay_ms: int = CONNECT_NEXT_ADDRESS_MS
) -> socket.socket:
    """Races connection attempts to the endpoints, and returns the first socket to connect.

    Raises:
        OSError: All attempts failed. The most recent error is raised.
    """
    left = deque(alternate(endpoints))
    running: set[asyncio.Task[socket.socket]] = set()
    failure: BaseException = OSError("the host has no address")
    try:
        while left or running:
            if left:
                running.add(asyncio.create_task(_connect(left.popleft())))
            timeout = delay_ms / 1000 if left else None
            done, running = await asyncio.wait(
                running, timeout=timeout, return_when=asyncio.FIRST_COMPLETED
            )
            for task in done:
                if (error := task.exception()) is None:
                    running |= done - {task}
                    return task.result()
                failure = error
        raise failure
    finally:
        await _close(running)


def alternate(endpoints: list[Endpoint]) -> list[Endpoint]:
    """Interleaves IPv4 and IPv6 endpoints, preserving the order within each family."""
    families: dict[socket.AddressFamily, list[Endpoint]] = {}
    for endpoint in endpoints:
        families.setdefault(_family(endpoint), []).append(endpoint)
    rounds = chain.from_iterable(zip_longest(*families.values()))
    return [endpoint for endpoint in rounds if endpoint is not None]


def _family(endpoint: Endpoint) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in endpoint[0] else socket.AF_INET


async def _connect(endpoint: Endpoint) -> socket.socket:
    with ExitStack() as stack:
        sock = stack.enter_context(socket.socket(_family(endpoint), socket.SOCK_STREAM))
        sock.setblocking(False)
        await asyncio.get_running_loop().sock_connect(sock, endpoint)
        stack.pop_all()
        return sock


async def _close(attempts: set[asyncio.Task[socket.socket]]) -> None:
    """Cancels the losing attempts, and closes any sockets that they have connected."""
    for attempt in attempts:
        # Close sockets before waiting, because a loop that shuts down cancels this task again.
        if not (attempt.cancel() or attempt.cancelled() or attempt.exception()):
            attempt.result().close()
    await asyncio.gather(*attempts, return_exceptions=True)
