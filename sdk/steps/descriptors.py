"""Lists the sockets, pipes and files that a process has open, including those of native code."""

import fcntl
import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple


class Descriptor(NamedTuple):
    number: int
    kind: int  # such as ``stat.S_IFSOCK``
    device: int
    inode: int
    flags: int  # as for ``os.open``

    @property
    def is_read_only(self) -> bool:
        return self.flags & os.O_ACCMODE == os.O_RDONLY


def list_descriptors(since: Sequence[Descriptor] = ()) -> list[Descriptor]:
    """Returns the open descriptors, except for those in ``since`` and their duplicates."""
    known, descriptors = {(each.device, each.inode) for each in since}, list[Descriptor]()
    for number in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):  # it has just been closed
            status, flags = os.fstat(number), fcntl.fcntl(number, fcntl.F_GETFL)
            if (status.st_dev, status.st_ino) not in known:
                kind = stat.S_IFMT(status.st_mode)
                descriptors.append(Descriptor(number, kind, status.st_dev, status.st_ino, flags))
    return descriptors
