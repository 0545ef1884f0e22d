"""The admin API's Unix socket, and peer credentials for Unix sockets."""

import socket
import struct
import sys
from typing import Protocol

ADMIN_SOCKET = "admin.sock"
"""The socket's file name within the node's directory."""

# Linux's struct ucred: pid, uid, gid.
_UCRED = struct.Struct("iII")
# macOS's struct xucred: version, uid, group count, and 16 groups.
_XUCRED = struct.Struct("IIh2x16I")
_SOL_LOCAL, _LOCAL_PEERCRED = 0, 1


class Connected(Protocol):
    """A connected Unix socket, or the wrapper that an event loop transport exposes."""

    def getsockopt(self, level: int, optname: int, buflen: int, /) -> bytes: ...


def peer_user(connected: Connected) -> int:
    """Returns the uid of the peer process, as reported by the kernel."""
    if sys.platform == "linux":
        data = connected.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size)
        return int(_UCRED.unpack(data)[1])
    data = connected.getsockopt(_SOL_LOCAL, _LOCAL_PEERCRED, _XUCRED.size)
    return int(_XUCRED.unpack(data)[1])
