"""The limits and counters that a server shares with all of its connections."""

import resource
from collections.abc import Callable
from typing import Protocol

import msgspec
from msgspec.structs import force_setattr

from perdure.core import limits
from perdure.web.codec_interface import ServerCodec
from perdure.web.exchange import Application, Exchange

# Timeout for a complete request head, from its first byte.
REQUEST_HEAD_MS = 30_000
# How long a client may stall while sending a request body, and while reading a response.
REQUEST_STALL_MS = 60_000
RESPONSE_STALL_MS = 60_000
# After an early response, the rest of the request is read and discarded for this long. Closing the
# connection immediately could make the client lose the response.
LINGER_MS = 2_000


def connections_allowed() -> int:
    """Returns the maximum number of connections for this process.

    Connections may use only half of the file descriptor limit, because the log and the tables also
    need files.
    """
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    most = limits.SERVER_CONNECTIONS_MAX
    return most if files == resource.RLIM_INFINITY else min(most, files // 2)


class ServerLimits(msgspec.Struct, frozen=True, kw_only=True):
    """A server's limits and timeouts. Tests use lower values."""

    buffered_bytes_max: int = limits.INGRESS_BUFFERED_BYTES_MAX
    # 0 selects ``connections_allowed()``.
    connections_max: int = 0
    requests_per_connection_max: int = limits.REQUESTS_PER_CONNECTION_MAX
    idle_ms: int = limits.SERVER_IDLE_MS
    head_ms: int = REQUEST_HEAD_MS
    request_stall_ms: int = REQUEST_STALL_MS
    response_stall_ms: int = RESPONSE_STALL_MS
    linger_ms: int = LINGER_MS

    def __post_init__(self) -> None:
        if not self.connections_max:
            force_setattr(self, "connections_max", connections_allowed())

    @property
    def check_ms(self) -> float:
        """The interval at which connections are checked for timeouts."""
        times = (self.idle_ms, self.head_ms, self.request_stall_ms, self.response_stall_ms)
        return min(times) / 4


class ServerState(Protocol):
    """The settings and memory accounting of an ``HttpServer``."""

    application: Application
    on_head: Callable[[Exchange], None] | None
    limits: ServerLimits
    make_codec: Callable[[str], ServerCodec]
    receiving_bytes: int
    unsent_bytes: int
    aborted_count: int
    # If true, each connection closes after its next request.
    is_retiring: bool

    def date(self) -> tuple[bytes, bytes]: ...

    def shed_slow_readers(self, size: int) -> None: ...

    def shed_request_bodies(self) -> None: ...
