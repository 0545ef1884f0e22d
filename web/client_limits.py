"""Limits and timeouts for the HTTP client."""

import msgspec

from perdure.core import limits
from perdure.core.entropy import Entropy

# The retry delay if all connections are in use and opening another one has failed.
CONNECT_RETRY_MS = 1_000
# A connection without requests is closed after this time.
CONNECTION_IDLE_MS = 300_000
# The SDK's clients use a connection for at most this long, because a load balancer can only choose
# a node for a new one. Many load balancers also close a connection that is idle for longer.
CONNECTION_LIFETIME_MS = 60_000
_LIFETIME_JITTER = 0.25
# Maximum number of connections to one origin.
CONNECTIONS_PER_ORIGIN_MAX = 1_024


class ClientLimits(msgspec.Struct, frozen=True):
    """A client's limits and timeouts. Tests use lower values."""

    connections_per_origin_max: int = CONNECTIONS_PER_ORIGIN_MAX
    requests_per_connection_max: int = limits.REQUESTS_PER_CONNECTION_MAX
    keep_alive_interval_ms: int = limits.KEEP_ALIVE_INTERVAL_MS
    keep_alive_timeout_ms: int = limits.KEEP_ALIVE_TIMEOUT_MS
    idle_ms: int = CONNECTION_IDLE_MS
    connect_retry_ms: int = CONNECT_RETRY_MS
    lifetime_ms: int | None = None
    """The maximum time for which a connection accepts new requests. Open ones always finish."""
    pause_ms_max: int | None = None
    """How long output may wait for a flush before the connection is aborted instead.

    A longer wait means that this process was paused, and another node may have taken over as leader
    in the meantime. Only clusters set this.
    """
    is_kept: bool = False
    """Whether idle connections are kept open and pinged."""
    is_peer_delaying: bool = True
    """Whether the peer may use Nagle's algorithm, in which case we send TCP ACKs immediately."""
    delivery_ms_max: int | None = None
    """The maximum time for sent data to reach the peer. See ``DeliveryDeadline``."""
    ack_timeout_ms: int | None = None
    """How long a TCP ACK may be overdue before the peer is considered gone. See ``AckTimeout``."""
    read_rest_ms: int = 0
    """The delay between reads of a busy connection, or 0 for none. See ``ReadRests``."""


def draw_lifetime_s(lifetime_ms: int, entropy: Entropy) -> float:
    """Returns a lifetime with jitter, so that connections opened together don't expire together."""
    return (lifetime_ms - entropy.jitter(lifetime_ms * _LIFETIME_JITTER)) / 1000
