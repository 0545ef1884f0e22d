"""Runs perdure without what macOS lacks: ``python -m tests.system.process.macos server``.

Types show most of it (``mypy --platform darwin``), but not /proc and functions of the C library.
"""

import errno
import fcntl
import os
import resource
import select
import signal
import socket
import sys
import time
import zoneinfo  # noqa: F401 (finds the settings of the Python build by the platform's name)
from typing import Any

import uvloop  # imports what the standard library needs itself

import perdure.cli.main
from perdure.core.processes import child_process, memory

_MISSING = {
    os: "fdatasync posix_fadvise posix_fallocate pipe2 memfd_create eventfd copy_file_range splice "
    "getrandom pidfd_open sched_getaffinity sched_setaffinity O_DIRECT O_NOATIME O_PATH O_TMPFILE",
    select: "epoll",
    signal: "pidfd_send_signal sigtimedwait sigwaitinfo SIGPWR SIGSTKFLT SIGPOLL",
    socket: "TCP_INFO TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT SO_BINDTODEVICE SO_PEERCRED "
    "SOCK_CLOEXEC SOCK_NONBLOCK",
    time: "CLOCK_BOOTTIME CLOCK_MONOTONIC_COARSE",
}
_FULL_SYNC = 51
_OPEN_FILES_MAX = 10_240
_fcntl, _setrlimit = fcntl.fcntl, resource.setrlimit


def _control(descriptor: int, command: int, argument: Any = 0) -> Any:
    if command == _FULL_SYNC:
        return os.fsync(descriptor)
    return _fcntl(descriptor, command, argument)


def _limit(kind: int, limits: tuple[int, int]) -> None:
    if kind == resource.RLIMIT_NOFILE and limits[0] > _OPEN_FILES_MAX:
        raise OSError(errno.EINVAL, "more than the kernel allows")
    _setrlimit(kind, limits)


def main() -> None:
    assert uvloop
    for module, names in _MISSING.items():
        for name in names.split():
            if hasattr(module, name):
                delattr(module, name)
    fcntl.F_FULLFSYNC = _FULL_SYNC  # type: ignore[attr-defined]
    fcntl.fcntl, resource.setrlimit = _control, _limit  # type: ignore[assignment]
    memory._STATM = "/none"
    child_process._F_SETSIG = None
    sys.platform = "darwin"
    sys.argv[0] = "perdure"
    perdure.cli.main.main()


if __name__ == "__main__":
    main()
