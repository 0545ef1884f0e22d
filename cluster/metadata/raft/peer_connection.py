"""Reliable connections between metadata members, over a link that may lose messages.

The library must learn of each loss. Within a connection, messages arrive in order, once, and
without gaps. If a connection breaks, its messages in flight are dropped, and both ends know. For
this, each end gives the connection a random number, and each frame has both numbers and a count. A
frame that doesn't match breaks the connection.

Peers first identify themselves by their cluster and storage id. A member with a new storage is
refused, because it has forgotten its votes.
"""

from collections.abc import Callable
from typing import Protocol

import msgspec

from perdure.cluster.metadata.raft.messages import PeerMessage
from perdure.core.entropy import Entropy
from perdure.core.structured_logging import logger

log = logger("metadata")

_HELLO_EVERY_S = 0.25
_SILENCE_MAX_S = 2.0


class Hello(msgspec.Struct, frozen=True, tag=1, array_like=True):
    """Identifies the sender. ``mine`` and ``yours`` are the ends' numbers, 0 if still unknown."""

    cluster: str
    storage: str
    mine: int
    yours: int
    is_connected: bool


class Data(msgspec.Struct, frozen=True, tag=2, array_like=True):
    """Carries one message of a connection."""

    mine: int
    yours: int
    count: int
    message: PeerMessage


Frame = Hello | Data

_decoder = msgspec.msgpack.Decoder(Frame)
_encoder = msgspec.msgpack.Encoder()


class MemberIdentity(msgspec.Struct, frozen=True):
    """Identity of a member since its storage was created.

    ``storages``: storage ids of all members. ``quorum``: number of its quorum, from 1.
    """

    cluster: str
    node: int
    storages: dict[int, str]
    quorum: int = 1


SendFrame = Callable[[int, bytes], object]
"""Sends a frame to another member. It may be lost."""


class PeerListener(Protocol):
    """Gets the events of connections."""

    def on_connected(self, peer: int) -> None: ...

    def on_disconnected(self, peer: int) -> None: ...

    def on_message(self, peer: int, message: PeerMessage) -> None: ...


class PeerConnection:
    """One end of the connection between two members."""

    def __init__(
        self,
        identity: MemberIdentity,
        peer: int,
        send_frame: SendFrame,
        entropy: Entropy,
        listener: PeerListener,
    ) -> None:
        self._identity = identity
        self._peer = peer
        self._send_frame, self._entropy = send_frame, entropy
        self._listener = listener
        self._mine = entropy.bits(62) + 1
        self._theirs = 0
        self._sent_count = 0
        self._received_count = 0
        self._hello_due = 0.0
        self._last_frame_at = 0.0
        self._is_rejected = False
        self.is_connected = False

    def tick(self, now: float) -> None:
        """Sends Hello at intervals, and breaks a silent connection."""
        if self.is_connected and now - self._last_frame_at > _SILENCE_MAX_S:
            self.reset()
        if now >= self._hello_due:
            self._hello_due = now + _HELLO_EVERY_S
            self._send_hello()

    def send(self, message: PeerMessage) -> None:
        """Sends a message, or drops it if there is no connection."""
        if self.is_connected:
            self._sent_count += 1
            frame = Data(self._mine, self._theirs, self._sent_count, message)
            self._send_frame(self._peer, _encoder.encode(frame))

    def reset(self) -> None:
        """Breaks the connection and starts a new one."""
        self._mine = self._entropy.bits(62) + 1
        self._theirs = 0
        self._sent_count = self._received_count = 0
        self._hello_due = 0.0
        if self.is_connected:
            self.is_connected = False
            self._listener.on_disconnected(self._peer)

    def receive(self, now: float, content: bytes) -> None:
        """Handles a frame from the peer."""
        try:
            frame = _decoder.decode(content)
        except msgspec.MsgspecError as error:
            log.warning("metadata.peer.unreadable", peer=self._peer, reason=str(error))
            return
        if isinstance(frame, Hello):
            self._on_hello(now, frame)
        else:
            self._on_data(now, frame)

    def _on_hello(self, now: float, hello: Hello) -> None:
        if not self._is_known(hello):
            if not self._is_rejected:
                log.error("metadata.peer.refused", peer=self._peer, storage=hello.storage)
            self._is_rejected = True
            if self.is_connected:
                self.reset()
            return
        self._is_rejected = False
        is_new = hello.mine != self._theirs
        if is_new:
            if self.is_connected:
                self.reset()
            self._theirs = hello.mine
        self._last_frame_at = now
        if hello.yours == self._mine and not self.is_connected:
            self._connect()
            is_new = True
        if is_new or (self.is_connected and not hello.is_connected):
            self._send_hello()

    def _is_known(self, hello: Hello) -> bool:
        """Returns True if the peer belongs to this cluster and still has its original storage."""
        known = (self._identity.cluster, self._identity.storages[self._peer])
        return (hello.cluster, hello.storage) == known

    def _on_data(self, now: float, frame: Data) -> None:
        if (frame.mine, frame.yours) != (self._theirs, self._mine):
            return  # of an earlier connection
        self._last_frame_at = now
        if not self.is_connected:
            self._connect()
        if frame.count <= self._received_count:
            return  # a repetition
        if frame.count != self._received_count + 1:
            self.reset()
            return
        self._received_count += 1
        self._listener.on_message(self._peer, frame.message)

    def _connect(self) -> None:
        self.is_connected = True
        self._listener.on_connected(self._peer)

    def _send_hello(self) -> None:
        own = self._identity.storages[self._identity.node]
        hello = Hello(self._identity.cluster, own, self._mine, self._theirs, self.is_connected)
        self._send_frame(self._peer, _encoder.encode(hello))
