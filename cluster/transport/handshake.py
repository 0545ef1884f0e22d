"""Runs handshakes on incoming and outgoing streams, and reports rejections."""

import asyncio
from collections.abc import Sequence
from itertools import pairwise

import msgspec
from msgspec.structs import replace

from perdure.cluster.protocol.handshake import (
    NONCE_BYTES,
    ClusterIdentity,
    Handshake,
    Purpose,
    RejectedByPeer,
    RelayTo,
)
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import Peer, encode
from perdure.cluster.protocol.node_names import name_of
from perdure.cluster.protocol.peer_admission import STILL_STARTING, Admission, names_match
from perdure.cluster.protocol.routes import DIRECT, Route
from perdure.cluster.transport.interface import Counters, Rejection
from perdure.cluster.transport.network import ConnectionBroken, FrameStream, Network
from perdure.core import limits
from perdure.core.entropy import Entropy
from perdure.core.errors import NotAuthenticated, PerdureError, UnknownMember
from perdure.core.limits import (
    FABRIC_NEW_MEMBER_GRACE_MS,
    FABRIC_REJECTED_ACTIVE_MS,
    FABRIC_REJECTED_LOG_INTERVAL_MS,
)
from perdure.core.structured_logging import logger

log = logger("fabric")

# The maximum number of rejections tracked, since an attacker could use a new address each time.
FABRIC_REJECTED_PEERS_MAX = 1_024
# A starting node may be too busy to complete handshakes, so unexplained disconnects are reported
# only if they persist for this long.
FABRIC_HANG_UP_GRACE_MS = 30_000


# A peer's TLS alert is available only as text, so it is recognized by these words.
_TLS_WORDS = ("ssl", "certificate")
_OWN_CHECK = "verify failed"  # This node rejected the peer's certificate.
# The peer just hung up. It may have rejected our certificate, or may be busy starting.
_HUNG_UP = (
    "closed the connection",
    "eof occurred",
    "unexpected eof",
    "reset by peer",
    "took longer",
)


class _RepeatedRejection(msgspec.Struct):
    """Tracks handshakes that keep failing for the same reason, to decide when to log them.

    Timestamps come from the event loop's clock.
    """

    rejection: Rejection
    last_at: float
    # The end of the grace period. The rejection is reported only if it recurs after this.
    lasting_at: float
    # None until it is first logged.
    logged_at: float | None = None

    @property
    def is_lasting(self) -> bool:
        return self.last_at >= self.lasting_at


class Handshaker:
    """Performs handshakes, which authenticate the process at the other end of a stream."""

    def __init__(
        self,
        network: Network,
        cluster: ClusterIdentity,
        admission: Admission,
        entropy: Entropy,
        allowed_names: Sequence[str],
        counters: Counters,
    ) -> None:
        self._network = network
        self._cluster = cluster
        self._admission = admission
        self._entropy = entropy
        self._allowed_names = tuple(allowed_names)
        self._counters = counters
        self._rejections: dict[tuple[str, str], _RepeatedRejection] = {}
        self._loop = asyncio.get_running_loop()

    async def dial(
        self, address: str, node: NodeId | None, purpose: Purpose, route: Route = DIRECT
    ) -> tuple[FrameStream, Peer]:
        """Connects to ``address``, and returns the stream and the peer's verified identity.

        ``node`` is the node expected at that address, or None to accept any node. With a ``route``,
        the address is that of the first relay.

        Raises:
            ConnectionBroken: The connection failed or timed out.
            RejectedByPeer: The peer rejected this node.
            PerdureError: This node rejected the peer.
        """
        try:
            async with asyncio.timeout(limits.FABRIC_CONNECT_MS / 1000):
                stream = await self._network.connect(address)
                try:
                    for relay, following in pairwise((*route, node)):
                        assert following is not None, "only members are reached through relays"
                        await self._introduce(stream, relay, Purpose.RELAY)
                        stream.write(b"".join(encode(RelayTo(following))))
                    return stream, await self._introduce(stream, node, purpose)
                except BaseException:  # bulkhead: raised again
                    stream.close()
                    raise
        except TimeoutError as failure:
            reason = f"no handshake within {limits.FABRIC_CONNECT_MS / 1000:g} s"
            raise ConnectionBroken(reason) from failure

    async def _introduce(self, stream: FrameStream, node: NodeId | None, purpose: Purpose) -> Peer:
        side = self._begin()
        stream.write(side.hello(node, purpose))
        if (frame := await stream.read()) is None:
            reason = stream.failure or "the connection was closed during the handshake"
            raise ConnectionBroken(reason)
        try:
            confirm, peer = side.accept_welcome(frame)
        except PerdureError as failure:
            stream.write(side.rejection(failure))
            await stream.read()  # Wait for the peer to read the rejection and close.
            raise
        stream.write(confirm)
        return peer

    async def accept(self, stream: FrameStream) -> tuple[Peer, Purpose] | None:
        """Performs the listener's side of the handshake, and returns the peer and its purpose.

        Returns None if the peer hung up or was rejected.

        Raises:
            RejectedByPeer: The peer rejected this node.
        """
        side = self._begin()
        try:
            if (frame := await stream.read()) is None:
                return None
            self._check_names(stream.certificate_names)
            stream.write(side.accept_hello(frame))
            if (frame := await stream.read()) is None:
                return None
            return side.accept_confirm(frame)
        except PerdureError as failure:
            self.record_failure(failure, stream.remote, None)
            stream.write(side.rejection(failure))
            await stream.read()  # Wait for the peer to read the rejection and close.
            return None

    def check_single_call(self, certificate_names: Sequence[str] | None) -> None:
        """Authenticates the sender of a unary gRPC call by the names in its TLS certificate.

        Raises:
            NotAuthenticated: None of the names is allowed, or this node requires proof of the
                cluster secret in a handshake, which unary calls don't have.
        """
        if self._cluster.secret is not None:
            raise NotAuthenticated(
                "unary calls can't be authenticated with the cluster secret: open a session with "
                "perdure.cluster.Node/Connect"
            )
        self._check_names(certificate_names)

    def record_failure(self, failure: Exception, address: str, node: NodeId | None) -> None:
        """Counts and logs a failed handshake. Repeated rejections are rate-limited in the log."""
        reason = str(failure)
        words = reason.lower().replace("_", " ")
        if isinstance(failure, ConnectionBroken) and any(word in words for word in _TLS_WORDS):
            # A side that rejects a certificate ends the TLS handshake without sending a rejection.
            rejection = NotAuthenticated(reason)
            failure = rejection if _OWN_CHECK in words else RejectedByPeer(rejection)
        if isinstance(failure, RejectedByPeer):
            self._counters.rejected_out += 1
            reported = self._count_rejection(
                Rejection(address, node, failure.error.code, reason, 1)
            )
            if reported is not None:
                log.warning(
                    "fabric.peer.refused",
                    address=address,
                    node=node,
                    node_name=name_of(node) if node is not None else None,
                    reason=reason,
                    times=reported.times,
                )
        elif isinstance(failure, PerdureError):
            self._counters.rejected_in += 1
            reported = self._count_rejection(Rejection(address, node, failure.code, reason, 1))
            if reported is not None:
                log.warning(
                    "fabric.hello.refused", address=address, reason=reason, times=reported.times
                )
        else:
            log.debug(
                "fabric.dial.failed",
                address=address,
                node=node,
                node_name=name_of(node) if node is not None else None,
                reason=reason,
            )

    def refusals(self) -> tuple[Rejection, ...]:
        """Returns the recent handshakes that this node or a peer has rejected.

        Rejections that may be transient, as when a node is still starting, are included only once
        they have outlasted a grace period.
        """
        since = self._loop.time() - FABRIC_REJECTED_ACTIVE_MS / 1000
        entries = self._rejections.values()
        return tuple(
            each.rejection for each in entries if each.last_at >= since and each.is_lasting
        )

    def _check_names(self, certificate_names: Sequence[str] | None) -> None:
        names = certificate_names or ()
        if self._allowed_names and not names_match(names, self._allowed_names):
            named = ", ".join(names) or "nothing"
            raise NotAuthenticated(
                f"the certificate names {named}, none of which is allowed: issue one with an "
                "allowed name"
            )

    def _count_rejection(self, rejection: Rejection) -> Rejection | None:
        """Counts a rejection, and decides whether the caller should log it now.

        If so, this marks it as logged and returns it with its total count. It returns None during
        the grace period, or if the same rejection was logged recently.
        """
        now = self._loop.time()
        if len(self._rejections) >= FABRIC_REJECTED_PEERS_MAX:
            self._rejections.clear()
        # A dialling process has a new port each time, so only its host is compared.
        source = rejection.address if rejection.node else rejection.address.rpartition(":")[0]
        known = self._rejections.get((source, rejection.reason))
        if known is None or now - known.last_at > FABRIC_REJECTED_ACTIVE_MS / 1000:
            known = _RepeatedRejection(rejection, now, now + _grace_ms(rejection) / 1000)
            self._rejections[source, rejection.reason] = known
        else:
            known.rejection = replace(rejection, times=known.rejection.times + 1)
            known.last_at = now
        pause_s = FABRIC_REJECTED_LOG_INTERVAL_MS / 1000
        if known.logged_at is not None and now - known.logged_at < pause_s:
            return None
        if not known.is_lasting:
            return None
        known.logged_at = now
        return known.rejection

    def _begin(self) -> Handshake:
        nonce = self._entropy.bits(NONCE_BYTES * 8).to_bytes(NONCE_BYTES)
        return Handshake(self._cluster, self._admission, nonce)


def is_rejection(failure: Exception) -> bool:
    """Returns whether a dial failed because one side rejected the other."""
    if not isinstance(failure, ConnectionBroken):
        return True
    reason = str(failure).lower().replace("_", " ")
    is_tls = any(word in reason for word in _TLS_WORDS)
    return is_tls and not any(words in reason for words in _HUNG_UP)


def _grace_ms(rejection: Rejection) -> int:
    """Returns how long a rejection must persist before it is reported."""
    if STILL_STARTING in rejection.reason:
        return FABRIC_HANG_UP_GRACE_MS
    if rejection.code == UnknownMember.code:
        return FABRIC_NEW_MEMBER_GRACE_MS  # the member lists differ for a moment
    reason = rejection.reason.lower().replace("_", " ")
    return FABRIC_HANG_UP_GRACE_MS if any(words in reason for words in _HUNG_UP) else 0
