"""Blocking TCP connections with Happy Eyeballs (RFC 8305), and Unix socket connections.

The node has an asyncio implementation in web/happy_eyeballs.py, but importing it would dominate a
command's running time.
"""

import errno
import os
import selectors
import socket
from collections import deque
from contextlib import ExitStack
from pathlib import Path
from typing import cast

from perdure.core.limits import CONNECT_NEXT_ADDRESS_MS
from perdure.core.unix_sockets import peer_user

_STARTED = (0, errno.EINPROGRESS)


def connect(address: tuple[str, int], timeout: float, source: None = None) -> socket.socket:
    """Tries a host's addresses concurrently, and returns the first socket that connects.

    This replaces ``socket.create_connection``, which waits for each address to time out in turn.

    Raises:
        OSError: The host can't be resolved, or none of its addresses accepts the connection.
    """
    left = deque(socket.getaddrinfo(*address, type=socket.SOCK_STREAM))
    failure = OSError("the host has no address")
    with ExitStack() as stack:
        running = stack.enter_context(selectors.DefaultSelector())
        while left or running.get_map():
            if left:
                family, kind, protocol, _, found = left.popleft()
                try:
                    sock = stack.enter_context(socket.socket(family, kind, protocol))
                except OSError as error:  # for example, the kernel doesn't support IPv6
                    failure = error
                    continue
                sock.setblocking(False)
                if (code := sock.connect_ex(found)) in _STARTED:
                    running.register(sock, selectors.EVENT_WRITE)
                else:
                    failure = OSError(code, os.strerror(code))
                    continue
            ready = running.select(CONNECT_NEXT_ADDRESS_MS / 1000 if left else timeout)
            if not ready and not left:
                raise TimeoutError("connection timed out")
            for key, _ in ready:
                sock = cast(socket.socket, key.fileobj)
                running.unregister(sock)
                if code := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                    failure = OSError(code, os.strerror(code))
                    continue
                # Detach the descriptor, so that the exit stack closes only the other sockets.
                connected = socket.socket(fileno=sock.detach())
                connected.settimeout(timeout)
                return connected
    raise failure


def connect_unix(path: Path, timeout: float) -> socket.socket:
    """Connects to a Unix socket.

    If ``path`` is a symlink, the listening process must run as the symlink's owner. This prevents
    impersonation when the link points into a directory that other users can write to.

    Raises:
        OSError: No process is listening, or the listener belongs to another user.
    """
    is_link = path.is_symlink()
    connected = socket.socket(socket.AF_UNIX)
    try:
        connected.settimeout(timeout)
        connected.connect(str(path.readlink() if is_link else path))
        if is_link and peer_user(connected) != path.lstat().st_uid:
            raise PermissionError(errno.EPERM, "the socket belongs to another user", str(path))
    except OSError:
        connected.close()
        raise
    return connected
