"""The process that serves the drives, and kills the processes that lose power along with them.

It has a single thread, and kills before it responds to the interrupted flush. No process can
therefore act on a sync that the drive didn't complete.
"""

import os
import random
import select
import signal
import sys
from collections import defaultdict
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path

from tests.system.power.drive import Drive, Tear
from tests.system.power.fuse import ROOT_INODE, FuseServer


class DriveServer:
    """The operations that ``disks.Rack`` requests. Drives are identified by their inode number."""

    def __init__(self) -> None:
        self.drives: dict[int, Drive] = {}
        # Pairs of a process ID and a pidfd, which shows whether the ID may have been reused.
        self._processes: dict[int, list[tuple[int, int]]] = defaultdict(list)
        self._cut_together: dict[int, list[int]] = {}

    def add(self, image: Path) -> int:
        number = ROOT_INODE + 1 + len(self.drives)
        self.drives[number] = Drive(os.open(image, os.O_RDWR))
        return number

    def read_attribute(self, number: int, name: str) -> object:
        return getattr(self.drives[number], name)

    def attach(self, number: int, pid: int) -> None:
        self._processes[number].append((pid, os.pidfd_open(pid)))
        if self.drives[number].is_cut:
            self.cut([number])

    def aim(self, number: int, flush: int, after: bytes, others: list[int]) -> None:
        self.drives[number].aim(flush, after)
        self._cut_together[number] = others

    def fail_writes(self, number: int, containing: bytes, count: int) -> None:
        self.drives[number].fail_writes(containing, count)

    def flush(self, number: int) -> None:
        if not self.drives[number].flush():
            self.cut([number, *self._cut_together.get(number, [])])

    def cut(self, numbers: list[int]) -> None:
        for number in numbers:
            self.drives[number].cut()
            self._cut_together.pop(number, None)
            for pid, pidfd in self._processes.pop(number, []):
                has_exited = select.select([pidfd], [], [], 0)[0]
                if not has_exited:
                    _kill_with_descendants(pid)
                os.close(pidfd)

    def power_on(self, number: int, tear: Tear, seed: int) -> int:
        return self.drives[number].power_on(tear, random.Random(seed))


def serve(fuse_descriptor: int, connection: Connection) -> None:
    """Serves until the connection is closed or the file system is unmounted."""
    server = DriveServer()
    fuse = FuseServer(fuse_descriptor, server.drives, server.flush)
    try:
        connection.recv()  # The descriptor can't be read until the file system is mounted.
        while True:
            readable = select.select([fuse_descriptor, connection], [], [])[0]
            if connection in readable:
                name, *arguments = connection.recv()
                connection.send(getattr(server, name)(*arguments))
            if fuse_descriptor in readable:
                fuse.serve_request()
    finally:
        server.cut(list(server.drives))


def _kill_with_descendants(leader: int) -> None:
    family = [leader]
    for pid in family:
        with suppress(FileNotFoundError, ProcessLookupError):
            for task in os.listdir(f"/proc/{pid}/task"):
                with suppress(FileNotFoundError, ProcessLookupError):
                    children = Path(f"/proc/{pid}/task/{task}/children").read_text()
                    family.extend(map(int, children.split()))
    for pid in (-leader, *family):  # The group includes children that were started just now.
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


if __name__ == "__main__":
    with suppress(EOFError):
        serve(int(sys.argv[1]), Connection(int(sys.argv[2])))
