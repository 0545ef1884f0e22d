"""Binds a port early, so that clients can connect before the server is ready."""

import asyncio
import os
import socket
from collections.abc import Callable

BACKLOG = 1024


class HeldPort:
    """A listening port that leaves clients in the kernel's backlog until ``serve`` is called."""

    def __init__(self) -> None:
        self._make_protocol: Callable[[], asyncio.BaseProtocol]
        self._listener: asyncio.Server

    async def listen(self, host: str, port: int, *, is_shared: bool) -> None:
        """Starts listening. If ``is_shared`` is true, other processes can bind the same port.

        Raises:
            OSError: The address is in use, or doesn't belong to this machine.
        """
        self._listener = await asyncio.get_running_loop().create_server(
            lambda: self._make_protocol(),
            host,
            port,
            backlog=BACKLOG,
            reuse_port=is_shared or None,
            start_serving=False,
        )
        self.open_backlog()

    def open_backlog(self) -> None:
        """Lets clients connect and wait. ``listen`` does this itself, but ``share`` doesn't.

        Raises:
            OSError: The address is in use.
        """
        # With start_serving=False, the event loop binds the sockets but doesn't call listen().
        try:
            for sock in self._listener.sockets:
                with socket.socket(fileno=os.dup(sock.fileno())) as same:
                    same.listen(BACKLOG)
        except OSError:
            self.close()
            raise

    async def share(self, bound: socket.socket) -> None:
        """Uses a socket that another process has bound, instead of binding a new one.

        That process keeps the port open even if this one exits.
        """
        self._listener = await asyncio.get_running_loop().create_server(
            lambda: self._make_protocol(), sock=bound, backlog=BACKLOG, start_serving=False
        )

    @property
    def port(self) -> int:
        """The bound port number, which is useful if port 0 was requested."""
        return int(self._listener.sockets[0].getsockname()[1])

    async def serve(self, make_protocol: Callable[[], asyncio.BaseProtocol]) -> asyncio.Server:
        """Starts accepting connections, including those in the backlog."""
        self._make_protocol = make_protocol
        await self._listener.start_serving()
        return self._listener

    def close(self) -> None:
        """Closes the port, and drops any connections in the backlog."""
        self._listener.close()
