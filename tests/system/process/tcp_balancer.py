"""A load balancer that distributes TCP connections to the nodes of a cluster in turn."""

import asyncio
from collections.abc import Sequence
from itertools import cycle

_READ_BYTES = 64 * 1024


class TcpBalancer:
    """Listens on a free port. A connection goes to the next node that accepts it."""

    def __init__(self, ports: Sequence[int]) -> None:
        self._count = len(ports)
        self._turns = cycle(ports)
        self._server: asyncio.Server
        self.port = 0

    async def start(self) -> None:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.port = self._server.sockets[0].getsockname()[1]

    def close(self) -> None:
        self._server.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for _ in range(self._count):
            try:
                there = await asyncio.open_connection("127.0.0.1", next(self._turns))
            except OSError:
                continue
            await asyncio.gather(_copy(reader, there[1]), _copy(there[0], writer))
            return
        writer.close()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        while data := await reader.read(_READ_BYTES):
            writer.write(data)
            await writer.drain()
    except OSError:
        pass  # the other end gets to know it, too
    finally:
        writer.close()
