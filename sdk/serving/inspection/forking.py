"""Runs a function in a fork of the worker, isolated from the worker's open files and connections.

Forking gives the child exactly the same code, settings and hash seed as the worker. However, the
child also inherits the worker's connections and objects, and must neither use nor finalize them.
"""

import gc
import os
import resource
import signal
import socket
import sys
import warnings
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from perdure.core.child_process import Child, fork_child
from perdure.core.clock import SystemClock

_CHUNK_BYTES = 1 << 16


class Fork:
    """A forked child process that calls ``work`` and sends back the result.

    The constructor starts the process.

    Raises:
        OSError: The process can't be started.
    """

    def __init__(self, work: Callable[[], bytes], memory_bytes_max: int) -> None:
        self._connection, theirs = socket.socketpair()
        try:
            with theirs:
                self._child = _start(work, theirs, memory_bytes_max)
        except OSError:
            self._connection.close()
            raise

    def read_result(self, seconds: float) -> bytes | int:
        """Waits for the process to exit. Returns its result, or its exit code if it sent none.

        Raises:
            TimeoutError: The process was still running after ``seconds``, and has been killed.
        """
        clock, result = SystemClock(), bytearray()
        deadline = clock.monotonic() + seconds
        try:
            while (left_s := deadline - clock.monotonic()) > 0:
                self._connection.settimeout(left_s)
                if not (chunk := self._connection.recv(_CHUNK_BYTES)):
                    break
                result += chunk
            else:
                raise TimeoutError
        finally:
            self._connection.close()
            self._child.kill()
            code = self._child.join()
        return bytes(result) or code


def _start(work: Callable[[], bytes], connection: socket.socket, memory_bytes_max: int) -> Child:
    parent = os.getpid()
    # Python frees the thread-local values of all other threads in a fork. A database connection
    # among them would roll back the worker's transaction, so the fork keeps everything alive.
    inherited = gc.get_objects()
    try:
        # Python warns about forking a multithreaded process.
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            child = fork_child()
        if child is None:
            _isolate(connection.fileno(), memory_bytes_max)
            connection.sendall(work())
            os._exit(0)
        return child
    finally:
        # After an error, the child must not return into the worker's code.
        if os.getpid() != parent:
            os._exit(1)
        inherited.clear()


def _isolate(kept_descriptor: int, memory_bytes_max: int) -> None:
    gc.freeze()  # a collection would finalize the worker's garbage, and copy its memory
    signal.set_wakeup_fd(-1)
    for number in signal.valid_signals():
        if callable(signal.getsignal(number)):
            signal.signal(number, signal.SIG_DFL)
    # Redirect descriptors rather than closing them, because a new file could reuse a number that an
    # inherited object still refers to.
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in {*map(int, os.listdir("/dev/fd"))} - {null, kept_descriptor}:
        os.dup2(null, descriptor)
    sys.stdout = sys.stderr = os.fdopen(null, "w")  # another thread may have held their locks
    with suppress(OSError, ValueError):  # /proc is Linux-only, and the hard limit may be lower
        pages = int(Path("/proc/self/statm").read_text().split()[0])
        limit = pages * resource.getpagesize() + memory_bytes_max
        resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
