"""Host name resolution for the HTTP client."""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from ipaddress import ip_address

Resolve = Callable[[str, int], Awaitable[list[str]]]
"""Returns a host's IP addresses, or raises OSError if it has no usable ones."""


async def resolve_host(host: str, port: int) -> list[str]:
    """Resolves a host name with the system resolver. IP addresses are returned unchanged."""
    try:
        ip_address(host)
    except ValueError:
        loop = asyncio.get_running_loop()
        addresses = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        return list(dict.fromkeys(str(address[0]) for *_, address in addresses))
    return [host]
