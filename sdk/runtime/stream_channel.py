"""Publishes stream messages over the attempt's own connection to the server.

This requires server support, and avoids an HTTP request per message. The server confirms messages
only when a writer asks. If the connection ends, writers resend their unconfirmed messages, either
in the next attempt or over HTTP. The server discards duplicates.
"""

import asyncio
from collections.abc import Callable
from typing import Protocol

from perdure.core.batcher import Batcher
from perdure.proto.frames import REQUESTED_ACK, MessageType, encode_frame
from perdure.proto.stream_frames import (
    Publication,
    Writer,
    decode_stored,
    encode,
)
from perdure.sdk.protocol.journal import Journal


class ChannelUser(Protocol):
    """The callbacks that a stream writer implements in order to use a ``StreamChannel``."""

    def push(self) -> None:
        """Sends any buffered messages."""
        ...

    def on_stored(self, sequence: int) -> None:
        """Called when the server has stored the writer's batches up to number ``sequence``."""
        ...

    def on_refused(self) -> None:
        """Called when the server rejects this writer, which must then stop using the channel."""
        ...

    def on_channel_end(self) -> None:
        """Called when the channel closes. No more confirmations will arrive."""
        ...


class StreamChannel:
    """Multiplexes stream writers over an attempt's connection.

    ``batcher`` is shared by all writers in the process, so that their messages can be combined into
    a single write.
    """

    def __init__(self, write: Callable[[bytes], None], batcher: Batcher) -> None:
        self.batcher = batcher
        self._write = write
        self._users: dict[int, ChannelUser] = {}
        self._count = 0

    def join(self, user: ChannelUser) -> int:
        """Registers a writer, and returns the writer's number on this channel."""
        self._count += 1
        self._users[self._count] = user
        return self._count

    def leave(self, number: int) -> None:
        self._users.pop(number, None)

    def push(self) -> None:
        """Sends the buffered messages of all writers."""
        for user in self._users.values():
            user.push()

    def send(
        self,
        number: int,
        sequence: int,
        messages: bytes,
        writer: Writer | None,
        *,
        is_awaited: bool,
    ) -> None:
        """Sends one writer's batch of messages.

        Args:
            number: The writer's number, as returned by ``join``.
            sequence: The batch's sequence number.
            writer: Describes the writer to the server. None after the first batch.
            is_awaited: Whether the server should confirm that the batch is stored.
        """
        payload = encode(Publication(number, sequence, messages, writer))
        self._write(
            encode_frame(MessageType.PUBLICATION, payload, REQUESTED_ACK if is_awaited else 0)
        )

    def on_stored(self, payload: bytes) -> None:
        """Forwards the server's confirmation or rejection to the right writer.

        A rejected writer is also removed from the channel.
        """
        stored = decode_stored(payload)
        user = self._users.get(stored.number)
        if user is None:
            return
        if stored.is_refused:
            self.leave(stored.number)
            user.on_refused()
        else:
            user.on_stored(stored.sequence)

    def end(self) -> None:
        """Closes the channel and notifies its writers, which resend any unconfirmed messages."""
        users, self._users = self._users, {}
        for user in users.values():
            user.on_channel_end()


class AttemptStreams:
    """The transports that carry an attempt's stream messages to the server.

    If the ``offer_channel`` method has been called, steps use a ``StreamChannel`` on the attempt's
    own connection. Otherwise, they send HTTP requests to ``self.address``.
    """

    def __init__(self) -> None:
        self.address = ""
        # The connection's loop, if it has a channel.
        self.loop: asyncio.AbstractEventLoop | None = None
        self._offer: tuple[Journal, Callable[[bytes], None], Batcher] | None = None
        self._channel: StreamChannel | None = None

    def offer_channel(
        self, journal: Journal, write: Callable[[bytes], None], batcher: Batcher
    ) -> None:
        """Makes the attempt's connection available for ``open_channel`` to use."""
        self._offer, self.loop = (journal, write, batcher), asyncio.get_running_loop()

    def open_channel(self) -> StreamChannel | None:
        """Returns the channel, creating it on first use.

        Returns None if no channel was offered or the attempt is over.
        """
        if self._channel is None and self._offer is not None:
            journal, write, batcher = self._offer
            self._channel = StreamChannel(write, batcher)
            journal.on_stored = self._channel.on_stored
        return self._channel

    def push(self) -> None:
        """Flushes buffered messages, so that they arrive before the results of their steps."""
        if self._channel is not None:
            self._channel.push()

    def end(self) -> None:
        """Closes the channel when the attempt ends or can no longer receive confirmations."""
        self._offer, channel, self._channel = None, self._channel, None
        if channel is not None:
            channel.end()
