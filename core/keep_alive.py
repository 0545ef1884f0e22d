"""TCP keep-alive options, which detect dead peers and keep idle connections open.

The operating system's default is to send the first probe after two hours. These options send it
much sooner, because some NAT gateways and load balancers drop idle connections after 350 seconds,
which would lose the response to a long call.
"""

import socket

from perdure.core.limits import KEEP_ALIVE_INTERVAL_MS, KEEP_ALIVE_TIMEOUT_MS

_PROBES = 4
_VALUES = {
    "TCP_KEEPIDLE": max(KEEP_ALIVE_INTERVAL_MS // 1000, 1),
    "TCP_KEEPALIVE": max(KEEP_ALIVE_INTERVAL_MS // 1000, 1),  # macOS's name for TCP_KEEPIDLE
    "TCP_KEEPINTVL": max(KEEP_ALIVE_TIMEOUT_MS // 1000 // _PROBES, 1),
    "TCP_KEEPCNT": _PROBES,
}

SocketOption = tuple[int, int, int]
"""The (level, option, value) arguments for ``setsockopt``."""


def keep_alive_options() -> list[SocketOption]:
    """Returns the keep-alive options that this platform supports."""
    options = [
        (socket.IPPROTO_TCP, getattr(socket, name), value)
        for name, value in _VALUES.items()
        if hasattr(socket, name)
    ]
    return [(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1), *options]
