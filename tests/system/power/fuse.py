"""As much of the FUSE protocol as a loop device needs from its backing file.

The file system is one folder, in which each drive is a file named after its inode number. The
structures are those of ``linux/fuse.h``, so no library is required.
"""

import errno
import os
import stat
import struct
from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import IntEnum

from tests.system.power.drive import Drive

ROOT_INODE = 1
_WRITE_BYTES_MAX = 1 << 20
_REQUEST_HEADER_BYTES = _WRITE_HEADER_BYTES = 40
_CACHE_SECONDS = 3600
_BIG_WRITES, _MAX_PAGES = 1 << 5, 1 << 22
_DIRECT_IO = 1


class _Opcode(IntEnum):
    LOOKUP = 1
    FORGET = 2
    GETATTR = 3
    OPEN = 14
    READ = 15
    WRITE = 16
    STATFS = 17
    RELEASE = 18
    FSYNC = 20
    FLUSH = 25  # sent on close, and unrelated to a drive's cache
    INIT = 26
    INTERRUPT = 36
    DESTROY = 38
    BATCH_FORGET = 42


class FuseServer:
    """Serves ``drives``, and calls ``flush`` with the inode number when one is to be flushed."""

    def __init__(
        self, descriptor: int, drives: Mapping[int, Drive], flush: Callable[[int], None]
    ) -> None:
        self._descriptor = descriptor
        self._drives = drives
        self._flush = flush
        self._buffer = memoryview(bytearray(_WRITE_BYTES_MAX + 8192))

    def serve_request(self) -> None:
        # The kernel withdraws a request if its process is interrupted.
        with suppress(BlockingIOError, FileNotFoundError):
            size = os.readv(self._descriptor, [self._buffer])
            _, opcode, unique, inode = struct.unpack_from("=2I2Q", self._buffer)
            if opcode in (_Opcode.FORGET, _Opcode.BATCH_FORGET, _Opcode.INTERRUPT):
                return
            response = self._respond(opcode, inode, self._buffer[_REQUEST_HEADER_BYTES:size])
            error, body = (response, b"") if isinstance(response, int) else (0, response)
            os.writev(self._descriptor, [struct.pack("=IiQ", 16 + len(body), -error, unique), body])

    def _respond(self, opcode: int, inode: int, body: memoryview) -> bytes | int:
        """Returns the body of the response, or an error number."""
        match opcode:
            case _Opcode.INIT:
                version, flags, pages = (7, 31), _BIG_WRITES | _MAX_PAGES, _WRITE_BYTES_MAX // 4096
                fields = (*version, 0, flags, 16, 12, _WRITE_BYTES_MAX, 1, pages)
                return struct.pack("=4I2H2IH34x", *fields)
            case _Opcode.LOOKUP:
                name = bytes(body).rstrip(b"\0")
                if not name.isdigit() or int(name) not in self._drives:
                    return errno.ENOENT
                entry = struct.pack("=4Q8x", int(name), 0, _CACHE_SECONDS, _CACHE_SECONDS)
                return entry + self._attributes(int(name))
            case _Opcode.GETATTR:
                return struct.pack("=Q8x", _CACHE_SECONDS) + self._attributes(inode)
            case _Opcode.STATFS:
                return struct.pack("=40x3I28x", 4096, 255, 4096)
            case _Opcode.OPEN:
                return struct.pack("=QI4x", 0, _DIRECT_IO)
            case _Opcode.READ:
                return self._drives[inode].read(*struct.unpack_from("=8xQI", body))
            case _Opcode.WRITE:
                offset, size = struct.unpack_from("=8xQI", body)
                is_written = self._drives[inode].write(offset, bytes(body[_WRITE_HEADER_BYTES:]))
                return struct.pack("=I4x", size) if is_written else errno.EIO
            case _Opcode.FSYNC:
                self._flush(inode)
                return b""
            case _Opcode.RELEASE | _Opcode.FLUSH | _Opcode.DESTROY:
                return b""
            case _:
                return errno.ENOSYS

    def _attributes(self, inode: int) -> bytes:
        if inode == ROOT_INODE:
            size, mode = 0, stat.S_IFDIR | 0o700
        else:
            size, mode = self._drives[inode].size, stat.S_IFREG | 0o600
        return struct.pack("=3Q36x2I12xI4x", inode, size, size // 512, mode, 1, 4096)
