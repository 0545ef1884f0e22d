"""Connects a blocking socket to a host that may have several addresses (RFC 8305), or to a file.

The client of the node does the same on its event loop (web/happy_eyeballs.py), which would take
most of a command's time to import.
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
    """Returns a socket that is connected to the first address that answers.

    It can replace ``socket.create_connection``, which waits for each address until the timeout.

    Raises:
        OSError: the host is unknown, or no address answers.
    """
    left = deque(socket.getaddrinfo(*address, type=socket.SOCK_STREAM))
    failure = OSError("the host has no address")
    with ExitStack() as stack:
        running = stack.enter_context(selectors.DefaultSelector())
        while left or running.get_map():
            if left:
                family, kind, protocol, _, found = left.popleft()
                sock = stack.enter_context(socket.socket(family, kind, protocol))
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
                connected = socket.socket(fileno=sock.detach())
                connected.settimeout(timeout)
                return connected
    raise failure


def connect_unix(path: Path, timeout: float) -> socket.socket:
    """Returns a socket that is connected to the Unix socket of a file.

    The file may be a link into a directory that others can write to. So the user of the process
    that listens there has to be the owner of the link.

    Raises:
        OSError: no process listens there, or that of another user.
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
