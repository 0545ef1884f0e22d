"""A client that distributes calls to several nodes as a load balancer does, with kept connections.

It follows the defaults of nginx and HAProxy: a request goes to another node only if no connection
could be opened to the first one. After a request was sent, its outcome stands.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import count

import h11

_READ_BYTES = 64 * 1024


class _Connection:
    """A connection that is kept for further requests, if the node agrees."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self._machine = h11.Connection(h11.CLIENT)

    @property
    def is_usable(self) -> bool:
        """False if the node has closed the connection, or wants to."""
        return self._machine.our_state is h11.IDLE and not self._reader.at_eof()

    async def post(self, path: str, body: bytes) -> tuple[int, bytes]:
        """Sends a request, and returns status and body of the response.

        Raises:
            OSError, h11.RemoteProtocolError: there is no complete response.
        """
        machine = self._machine
        fields = {"host": "cluster", "content-length": str(len(body)), "content-type": "text/plain"}
        head = h11.Request(method="POST", target=path, headers=list(fields.items()))
        for part in (head, h11.Data(data=body), h11.EndOfMessage()):
            self._writer.write(machine.send(part) or b"")
        status, content = 0, b""
        while True:
            event = machine.next_event()
            if event is h11.NEED_DATA:
                machine.receive_data(await self._reader.read(_READ_BYTES))
            elif isinstance(event, h11.Response):
                status = event.status_code
            elif isinstance(event, h11.Data):
                content += event.data
            elif isinstance(event, h11.EndOfMessage):
                if machine.our_state is h11.DONE and machine.their_state is h11.DONE:
                    machine.start_next_cycle()
                return status, content
            elif isinstance(event, h11.ConnectionClosed):
                raise h11.RemoteProtocolError("closed before a response")

    def close(self) -> None:
        self._writer.close()


@dataclass
class LoadBalancer:
    """Calls nodes in turn. ``failures``: outcomes other than a response with status 200."""

    ports: Sequence[int]
    failures: list[str] = field(default_factory=list)
    answered: Counter[int] = field(default_factory=Counter)

    def __post_init__(self) -> None:
        self._idle: dict[int, list[_Connection]] = {port: [] for port in self.ports}
        self._turns = count()

    async def call(self, path: str, body: bytes) -> None:
        """Calls a handler on the next node to which a connection can be opened."""
        first = next(self._turns)
        for turn in range(first, first + len(self.ports)):
            port = self.ports[turn % len(self.ports)]
            try:
                connection = await self._connect(port)
            except OSError:
                continue
            await self._post(port, connection, path, body)
            return
        self.failures.append("no node accepts connections")

    async def _connect(self, port: int) -> _Connection:
        idle = self._idle[port]
        while idle:
            connection = idle.pop()
            if connection.is_usable:
                return connection
            connection.close()
        return _Connection(*await asyncio.open_connection("127.0.0.1", port))

    async def _post(self, port: int, connection: _Connection, path: str, body: bytes) -> None:
        try:
            status, content = await connection.post(path, body)
        except (OSError, h11.RemoteProtocolError) as error:
            self.failures.append(f"{port}: {error!r}")
            connection.close()
            return
        if status == 200:
            self.answered[port] += 1
        else:
            self.failures.append(f"{port}: {status} {content!r}")
        if connection.is_usable:
            self._idle[port].append(connection)
        else:
            connection.close()

    def close(self) -> None:
        for idle in self._idle.values():
            for connection in idle:
                connection.close()
