"""Pipes: raw byte tunnels through which a node relays a worker's connection to another node.

A node requests a pipe over its authenticated session, receives a single-use ticket, and presents
that ticket on a new connection. The pipe thus inherits the session's authentication, with or
without certificates.
"""

import asyncio
from collections.abc import Callable

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import Message, Request
from perdure.core.entropy import Entropy
from perdure.core.limits import FABRIC_CONNECT_MS

PATH = "/perdure.cluster.Node/Pipe/"
PROTOCOL = b"perdure-pipe"
_TICKET_BITS = 128

Take = Callable[[asyncio.Transport], None]
"""A callback that takes ownership of an incoming pipe."""


class PipeExpected(Message, frozen=True, tag=21):
    """The response to a pipe request, with the ticket that the new connection must present."""

    ticket: str


class RelayPipe(Request[PipeExpected], frozen=True, tag=23):
    """Asks a node to relay a pipe around a broken link."""

    # Any further relays, followed by the node that issued the ticket.
    path: tuple[NodeId, ...]
    ticket: str


class ExpectedPipes:
    """Tracks the single-use tickets with which other nodes may open a tunnel to this one."""

    def __init__(self, entropy: Entropy) -> None:
        self._entropy = entropy
        self._takes: dict[str, Take] = {}

    def expect(self, take: Take) -> PipeExpected:
        """Issues a ticket for one tunnel, whose connection will be passed to ``take``.

        The ticket expires after ``FABRIC_CONNECT_MS``.
        """
        ticket = f"{self._entropy.bits(_TICKET_BITS):032x}"
        self._takes[ticket] = take
        loop = asyncio.get_running_loop()
        loop.call_later(FABRIC_CONNECT_MS / 1000, self._takes.pop, ticket, None)
        return PipeExpected(ticket)

    def redeem(self, ticket: str) -> Take | None:
        """Consumes a ticket. Returns its callback, or None if the ticket is invalid."""
        return self._takes.pop(ticket, None)
