"""Reserves ports on 127.0.0.1 for one test process.

The ports are below the range that the kernel uses for outgoing connections, and each is locked
against other test processes until this one exits. So a port is still free when a server
opens it much later, or reopens it after a restart.
"""

import fcntl
import os
import random
import socket
import tempfile
import threading
from functools import cache
from pathlib import Path

_PORTS = range(15_000, 32_000)
_random = random.Random()  # tests may seed the global generator
_reserved: set[int] = set()
_reserving = threading.Lock()


def free_port() -> int:
    """Returns a free port that was not returned before."""
    return free_ports(1)


def free_ports(count: int) -> int:
    """Returns the first of ``count`` adjacent free ports.

    No port is returned twice, because a server identifies a deployment by its address.
    """
    with _reserving:
        for _ in _PORTS:
            first = _random.randrange(_PORTS.start, _PORTS.stop - count)
            ports = range(first, first + count)
            # The lock comes first: probing another process's port could make its server fail.
            if _reserved.isdisjoint(ports) and _lock(ports) and all(map(_is_free, ports)):
                _reserved.update(ports)
                return first
    raise RuntimeError(f"{_PORTS} doesn't have {count} adjacent free ports")


def is_listening(port: int) -> bool:
    """Returns whether a process accepts connections on a port."""
    with socket.socket() as probe:
        probe.settimeout(1)
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _lock(ports: range) -> bool:
    """Locks one byte of a shared file per port. The kernel unlocks them when the process exits."""
    descriptor = _lock_file()
    try:
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB, len(ports), ports.start)
    except (BlockingIOError, PermissionError):
        return False
    return True


@cache
def _lock_file() -> int:
    path = Path(tempfile.gettempdir()) / "perdure-test-ports.lock"
    try:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o666)
    except FileExistsError:
        return os.open(path, os.O_RDWR | os.O_NOFOLLOW)
    os.fchmod(descriptor, 0o666)  # all users share the ports, and the file stays empty
    return descriptor


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True
