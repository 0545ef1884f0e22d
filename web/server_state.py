"""The part of the server that its connections use: limits, and counters over all of them."""

import resource
from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

import msgspec
from msgspec.structs import force_setattr

from perdure.core import limits
from perdure.web.codec_interface import ServerCodec
from perdure.web.exchange import Application, Exchange

if TYPE_CHECKING:
    from perdure.web.server_connection import ServerConnection

# Timeout for a complete request head, from its first byte.
REQUEST_HEAD_MS = 30_000
# Longest pause of a client that sends a request body, and of one that reads a response.
REQUEST_STALL_MS = 60_000
RESPONSE_STALL_MS = 60_000
# After a response to an unfinished request, the rest of the request is discarded for this long. If
# the connection were closed at once, the client could lose the response.
LINGER_MS = 2_000


def connections_allowed() -> int:
    """Returns how many connections the process accepts.

    They may take half of its file descriptors, because the log and the tables need files too.
    """
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    most = limits.SERVER_CONNECTIONS_MAX
    return most if files == resource.RLIM_INFINITY else min(most, files // 2)


class ServerLimits(msgspec.Struct, frozen=True, kw_only=True):
    """Limits of a server; tests lower them. ``connections_max`` 0: as many as allowed."""

    buffered_bytes_max: int = limits.INGRESS_BUFFERED_BYTES_MAX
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
    """The part of the server that its connections use.

    ``is_retiring``: the next request on each connection is the last one.
    """

    application: Application
    on_head: Callable[[Exchange], None] | None
    limits: ServerLimits
    make_codec: Callable[[str], ServerCodec]
    connections: set["ServerConnection"]
    receiving_bytes: int
    unsent_bytes: int
    aborted_count: int
    is_retiring: bool

    def date(self) -> tuple[bytes, bytes]: ...

    def remove(self, connection: "ServerConnection") -> None: ...

    def shed_slow_readers(self, size: int) -> None: ...

    def shed_request_bodies(self) -> None: ...
