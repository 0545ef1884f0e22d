"""A pipe on which a server reports its admin URL to a process that was started before it.

A launcher that replaces itself with the server can't know which port the server will choose.
"""

import os
from contextlib import suppress

_VARIABLE = "_PERDURE_READY_PIPE"


def open_ready_pipe() -> int:
    """Prepares this process to exec a server, and returns the pipe's end for ``read_ready``."""
    reader, writer = os.pipe()
    os.set_inheritable(writer, True)
    os.environ[_VARIABLE] = f"{writer}:{os.fstat(writer).st_ino}"
    return reader


def write_ready(admin_url: str) -> None:
    """Reports the admin URL, if this process has a pipe and hasn't used it yet."""
    number, _, inode = os.environ.pop(_VARIABLE, "").partition(":")
    with suppress(ValueError, OSError):  # there is no pipe, or its reader has exited
        # A child inherits the variable, but its descriptor of that number is another file.
        if os.fstat(int(number)).st_ino == int(inode):
            with open(int(number), "w") as pipe:
                print(admin_url, file=pipe)


def read_ready(reader: int) -> str:
    """Waits for the server's admin URL. Returns an empty string if the server exits first."""
    with open(reader) as pipe:
        return pipe.readline().strip()
