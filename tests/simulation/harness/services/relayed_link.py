"""Connections to services that another node passes on, with the product's own ``Relay``.

That node may be paused, killed or disconnected as any other. Its machine receives messages all the
same, and its process reads them when it runs again.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import Context
from typing import Any
from unittest.mock import patch

from tests.simulation.harness.services.service_link import SENDS, Cable, Process, SimSocket

from perdure.core.clock import Clock
from perdure.web import relay
from perdure.web.relay import Relay


class RelayingNode:
    """A process that passes connections on. ``pass_by``: called at each point of a ``Trap``."""

    def __init__(
        self,
        owner: Process,
        cable: Cable,
        context: Context,
        clock: Clock,
        pass_by: Callable[[str], None],
    ) -> None:
        self.owner = owner
        self.cable = cable
        self.context = context
        self.pass_by = pass_by
        self.relay = Relay(clock)

    def join(self, reset_service: Callable[[], None], lose_node: Callable[[], None]) -> "_Hop":
        """Passes a new connection on. The functions tell both sides that it was reset."""
        return _Hop(self, reset_service, lose_node)

    def die(self) -> None:
        """The system resets all connections of a killed process."""
        self.context.copy().run(self.relay.close)


class _Hop:
    """Implements ``service_link.Hop``."""

    def __init__(
        self, node: RelayingNode, reset_service: Callable[[], None], lose_node: Callable[[], None]
    ) -> None:
        self.node = node
        self.unread = deque[Callable[[], None]]()
        self.passing = deque[Callable[[], None]]()
        self._loop = asyncio.get_running_loop()
        self._far = _NodeSocket(self, lose_node)
        near = _ServiceSocket(self, reset_service)
        node.context.copy().run(node.relay.join, near, 0, self._far, b"")

    def pass_on(self, arrive: Callable[[], None]) -> None:
        self.unread.append(arrive)
        self.run_inside(self._read)
        self.node.pass_by(SENDS)

    def lose(self) -> None:
        self.run_inside(self._far.lose)

    def run_inside(self, callback: Callable[..., None], *values: object) -> None:
        """Runs a function in the process as soon as that runs."""
        self._loop.call_soon(callback, *values, context=self.node.context.copy())

    def _read(self) -> None:
        if self.unread and not self._far.is_closing():
            self.passing.append(self.unread.popleft())
            self._far.protocol.data_received(b"m")  # stands for the message


class _HopSocket(SimSocket):
    """One of the two connections of the process in between."""

    protocol: asyncio.Protocol

    def __init__(self, hop: _Hop, notify: Callable[[], None]) -> None:
        super().__init__(hop.node.cable, hop.node.owner)
        self.hop = hop
        self._notify = notify

    def set_protocol(self, protocol: asyncio.Protocol) -> None:
        self.protocol = protocol

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._cable.carry(lambda _: self._reset())
            self.hop.run_inside(self.protocol.connection_lost, None)

    def _reset(self) -> None:
        self._notify()


class _ServiceSocket(_HopSocket):
    def write(self, data: bytes) -> None:
        """Sends the messages that the relay has read."""
        for _ in data:
            self.carry(self.hop.passing.popleft())


class _NodeSocket(_HopSocket):
    def lose(self) -> None:
        """Called when the node has closed its connection."""
        if not self._is_closing:
            self._is_closing = True
            self.protocol.connection_lost(ConnectionResetError("reset by the node"))


@contextmanager
def simulated_reads() -> Generator[None]:
    """Lets the product ask simulated sockets what they have not read."""

    def has_unread_data(transport: Any) -> bool:
        return bool(transport.hop.unread)

    with patch.object(relay, "has_unread_data", has_unread_data):
        yield
