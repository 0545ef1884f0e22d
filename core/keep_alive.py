"""TCP keep-alive: detects peers that vanished, and keeps idle connections open.

Without these options a system sends the first probe after two hours. NAT gateways and load
balancers drop connections that were idle for 350 seconds, and the response to a long call is lost.
"""

import socket

from perdure.core.limits import KEEP_ALIVE_INTERVAL_MS, KEEP_ALIVE_TIMEOUT_MS

_PROBES = 4
_VALUES = {
    "TCP_KEEPIDLE": max(KEEP_ALIVE_INTERVAL_MS // 1000, 1),
    "TCP_KEEPALIVE": max(KEEP_ALIVE_INTERVAL_MS // 1000, 1),  # the same on macOS
    "TCP_KEEPINTVL": max(KEEP_ALIVE_TIMEOUT_MS // 1000 // _PROBES, 1),
    "TCP_KEEPCNT": _PROBES,
}

SocketOption = tuple[int, int, int]
"""Level, option and value, as ``setsockopt`` takes them."""


def keep_alive_options() -> list[SocketOption]:
    """Returns the options for a TCP socket, as far as this system has them."""
    options = [
        (socket.IPPROTO_TCP, getattr(socket, name), value)
        for name, value in _VALUES.items()
        if hasattr(socket, name)
    ]
    return [(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1), *options]
