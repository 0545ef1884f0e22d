"""Serves a file through FUSE, with the latency and the limits of a cloud volume.

``python -m bench.volume.model MOUNT_POINT IMAGE`` runs until its standard input is closed. Each
line of input replaces the limits, and is acknowledged with a line of output. The process speaks the
kernel's protocol (``linux/fuse.h``) directly, so that any number of requests can be in flight.
"""

import ctypes
import errno
import heapq
import math
import os
import select
import struct
import sys
import time
from typing import NamedTuple

_GETATTR, _SETATTR, _OPEN, _READ, _WRITE, _STATFS, _INIT = 3, 4, 14, 15, 16, 17, 26
_ACKNOWLEDGED = (18, 20, 25, 38)  # release, fsync, flush and destroy
_UNANSWERED = (2, 36, 42)  # forget, interrupt and batch forget
_FEATURES = 1 | 1 << 5 | 1 << 15 | 1 << 22  # asynchronous reads and direct I/O, large requests
_REQUEST_BYTES_MAX = 1 << 20
_HEADER_BYTES, _WRITE_HEADER_BYTES = 40, 80
_CLONE_NEWNS = 0x20000


class Limits(NamedTuple):
    """A volume's speed. After a pause, it serves ``burst_s`` seconds' worth of requests at once."""

    latency_s: float = 0.0
    operations_per_s: float = math.inf
    bytes_per_s: float = math.inf
    burst_s: float = 0.0


CLOUD = Limits(0.001, 3_000, 125e6, 0.1)
UNLIMITED = Limits()


class Throttle:
    """Decides when requests complete. They share the limits, but their latencies overlap."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._busy_until = -math.inf

    def admit(self, now: float, size: int) -> float:
        """Returns the time at which a request of ``size`` bytes completes."""
        limits = self._limits
        cost_s = max(1 / limits.operations_per_s, size / limits.bytes_per_s)
        self._busy_until = max(self._busy_until, now - limits.burst_s) + cost_s
        return max(self._busy_until, now) + limits.latency_s


class _File:
    """A FUSE mount whose root is a single file."""

    def __init__(self, mount_point: str, image: str) -> None:
        self._image = os.open(image, os.O_RDWR)
        self._fuse = os.open("/dev/fuse", os.O_RDWR | os.O_NONBLOCK)
        self._throttle = Throttle(UNLIMITED)
        self._delayed: list[tuple[float, int, bytes]] = []
        self._request = memoryview(bytearray(2 * _REQUEST_BYTES_MAX))
        libc = ctypes.CDLL(None, use_errno=True)
        options = f"fd={self._fuse},rootmode=100000,user_id=0,group_id=0".encode()
        # The last process to leave a mount namespace unmounts its file systems. If this process
        # were killed and left last, it would wait forever for itself to serve their final writes.
        if libc.mount(b"volume", mount_point.encode(), b"fuse", 0, options) or libc.unshare(
            _CLONE_NEWNS
        ):
            sys.exit(f"can't mount a FUSE file: {os.strerror(ctypes.get_errno())}")

    def serve(self) -> None:
        while True:
            now = time.monotonic()
            while self._delayed and self._delayed[0][0] <= now:
                self._reply(*heapq.heappop(self._delayed)[1:])
            timeout_s = max(self._delayed[0][0] - time.monotonic(), 0) if self._delayed else None
            readable = select.select([self._fuse, sys.stdin], [], [], timeout_s)[0]
            if sys.stdin in readable:
                if not (line := sys.stdin.readline()):
                    return
                self._throttle = Throttle(Limits(*map(float, line.split())))
                print(flush=True)
            while self._fuse in readable and self._receive():
                self._handle()

    def _receive(self) -> bool:
        try:
            os.readv(self._fuse, [self._request])
        except (BlockingIOError, FileNotFoundError):  # no request, or an interrupted one
            return False
        return True

    def _handle(self) -> None:
        _, opcode, unique = struct.unpack_from("<IIQ", self._request)
        if opcode in (_READ, _WRITE):
            _, offset, size = struct.unpack_from("<QQI", self._request, _HEADER_BYTES)
            due = self._throttle.admit(time.monotonic(), size)
            if opcode == _READ:
                body = os.pread(self._image, size, offset)
            else:
                content = self._request[_WRITE_HEADER_BYTES : _WRITE_HEADER_BYTES + size]
                body = struct.pack("<I4x", os.pwrite(self._image, content, offset))
            heapq.heappush(self._delayed, (due, unique, body))
        elif opcode == _INIT:
            version, queue, pages = (7, 31), (1024, 1024), _REQUEST_BYTES_MAX // 4096
            fields = (*version, 0, _FEATURES, *queue, _REQUEST_BYTES_MAX, 1, pages)
            self._reply(unique, struct.pack("<4I2H2IH34x", *fields))
        elif opcode in (_GETATTR, _SETATTR):
            size, valid_s, mode = os.fstat(self._image).st_size, 10**6, 0o100600
            fields = (valid_s, 1, size, size // 512, mode, 1, 4096)
            self._reply(unique, struct.pack("<Q8x3Q36x2I12xI4x", *fields))
        elif opcode in (_OPEN, _STATFS):
            self._reply(unique, bytes(16 if opcode == _OPEN else 80))
        elif opcode not in _UNANSWERED:
            self._reply(unique, b"", 0 if opcode in _ACKNOWLEDGED else errno.ENOSYS)

    def _reply(self, unique: int, body: bytes, error: int = 0) -> None:
        try:
            os.writev(self._fuse, [struct.pack("<IiQ", 16 + len(body), -error, unique), body])
        except FileNotFoundError:  # the request was interrupted
            return


if __name__ == "__main__":
    _File(*sys.argv[1:]).serve()
