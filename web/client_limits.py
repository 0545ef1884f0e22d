"""Limits of an HTTP client."""

import msgspec

from perdure.core import limits

# If all connections are in use and one more can't be opened, it is tried again after this time.
CONNECT_RETRY_MS = 1_000
# A connection without requests is closed after this time.
CONNECTION_IDLE_MS = 300_000
# Maximum number of connections to one origin.
CONNECTIONS_PER_ORIGIN_MAX = 1_024


class ClientLimits(msgspec.Struct, frozen=True):
    """Limits of a client; tests lower them."""

    connections_per_origin_max: int = CONNECTIONS_PER_ORIGIN_MAX
    requests_per_connection_max: int = limits.REQUESTS_PER_CONNECTION_MAX
    keep_alive_interval_ms: int = limits.KEEP_ALIVE_INTERVAL_MS
    keep_alive_timeout_ms: int = limits.KEEP_ALIVE_TIMEOUT_MS
    idle_ms: int = CONNECTION_IDLE_MS
    connect_retry_ms: int = CONNECT_RETRY_MS
    pause_ms_max: int | None = None
    """Limit for a pause of this process, in clusters only.

    Output that was queued before a longer pause is not sent: another node may have taken over
    meanwhile.
    """
    is_kept: bool = False
    """Whether connections stay open, and are pinged, without requests."""
    is_peer_delaying: bool = True
    """Whether the peer may use Nagle's algorithm: see ``acknowledgement_of``."""
    delivery_ms_max: int | None = None
    """How long after sending data may reach the peer: see ``DeliveryDeadline``."""
    read_rest_ms: int = 0
    """Pause between two reads of a busy connection: see ``ReadRests``. 0: none."""
