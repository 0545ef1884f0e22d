"""A port to which clients can connect before its server is ready."""

import asyncio
import os
import socket
from collections.abc import Callable

BACKLOG = 1024


class HeldPort:
    """Listens at a port. The system keeps the connections until ``serve`` is called."""

    def __init__(self) -> None:
        self._make_protocol: Callable[[], asyncio.BaseProtocol]
        self._listener: asyncio.Server

    async def listen(self, host: str, port: int, *, is_shared: bool) -> None:
        """Begins to listen. ``is_shared``: other processes may listen there, too.

        Raises:
            OSError: the address is in use, or isn't one of this machine.
        """
        self._listener = await asyncio.get_running_loop().create_server(
            lambda: self._make_protocol(),
            host,
            port,
            backlog=BACKLOG,
            reuse_port=is_shared or None,
            start_serving=False,
        )
        try:
            for sock in self._listener.sockets:
                with socket.socket(fileno=os.dup(sock.fileno())) as same:
                    same.listen(BACKLOG)
        except OSError:
            self.close()
            raise

    async def share(self, bound: socket.socket) -> None:
        """Uses the port of another process, which keeps it open when this one ends."""
        self._listener = await asyncio.get_running_loop().create_server(
            lambda: self._make_protocol(), sock=bound, backlog=BACKLOG, start_serving=False
        )

    @property
    def port(self) -> int:
        """The number of the port, which matters if any was asked for."""
        return int(self._listener.sockets[0].getsockname()[1])

    async def serve(self, make_protocol: Callable[[], asyncio.BaseProtocol]) -> asyncio.Server:
        """Accepts the connections that wait, and all later ones."""
        self._make_protocol = make_protocol
        await self._listener.start_serving()
        return self._listener

    def close(self) -> None:
        """Closes the port. Clients that wait lose their connections."""
        self._listener.close()
