"""Pipes: connections between two nodes that carry the bytes of others, and no messages.

The dialling node asks for one in its session, where it is known. The response has a ticket, and the
new connection names that. So a pipe is as safe as the session, with or without certificates.
"""

import asyncio
from collections.abc import Callable

from perdure.cluster.protocol.message_codec import Message
from perdure.core.entropy import Entropy
from perdure.core.limits import FABRIC_CONNECT_MS

PATH = "/perdure.cluster.Node/Pipe/"
PROTOCOL = b"perdure-pipe"
_TICKET_BITS = 128

Take = Callable[[asyncio.Transport], None]
"""Uses a pipe that another node has opened."""


class PipeExpected(Message, frozen=True, tag=21):
    """The response to a request for a pipe: what the new connection has to show."""

    ticket: str


class ExpectedPipes:
    """The tickets that other nodes have got and not used yet."""

    def __init__(self, entropy: Entropy) -> None:
        self._entropy = entropy
        self._takes: dict[str, Take] = {}

    def expect(self, take: Take) -> PipeExpected:
        """Returns a ticket for one pipe, which is valid for some seconds."""
        ticket = f"{self._entropy.bits(_TICKET_BITS):032x}"
        self._takes[ticket] = take
        loop = asyncio.get_running_loop()
        loop.call_later(FABRIC_CONNECT_MS / 1000, self._takes.pop, ticket, None)
        return PipeExpected(ticket)

    def redeem(self, ticket: str) -> Take | None:
        """Returns what uses the pipe with this ticket; None if the ticket isn't valid."""
        return self._takes.pop(ticket, None)
