"""Resolves host names, for the HTTP client."""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from ipaddress import ip_address

Resolve = Callable[[str, int], Awaitable[list[str]]]
"""Returns the IP addresses of a host. Raises OSError if it has none that may be used."""


async def resolve_host(host: str, port: int) -> list[str]:
    """Returns all IP addresses that the system knows for a host."""
    try:
        ip_address(host)
    except ValueError:
        loop = asyncio.get_running_loop()
        addresses = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        return list(dict.fromkeys(str(address[0]) for *_, address in addresses))
    return [host]
