"""Checks whether another process on the same machine has exited."""

import os
import socket
import sys
from functools import cache
from pathlib import Path


@cache
def pid_namespace() -> str:
    """Returns a token that identifies this process's pid namespace, or "" if it is unknown.

    Two processes can compare pids only if their tokens are equal.
    """
    if sys.platform != "linux":
        return socket.gethostname()
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        # A restarted container often gets the same namespace number, but a newer init process.
        init_started = _stat(1)[19]
        return f"{boot}/{os.stat('/proc/self/ns/pid').st_ino}/{init_started}"
    except (OSError, IndexError):
        return ""


def has_exited(pid: int) -> bool:
    """Returns True if the process has exited, and False if it is running or we can't tell.

    ``pid`` must come from the same pid namespace as this process (see ``pid_namespace``).
    """
    try:
        os.kill(pid, 0)
        return sys.platform == "linux" and _stat(pid)[0] == "Z"  # its parent hasn't reaped it yet
    except ProcessLookupError:
        return True
    except (OSError, OverflowError):  # it belongs to another user
        return False


def _stat(pid: int) -> list[str]:
    """Returns the fields of /proc/PID/stat that follow the command name."""
    return Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()
