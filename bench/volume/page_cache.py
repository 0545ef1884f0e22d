"""Limits the page cache of a group of processes, with the memory controller of cgroup v1.

The controller's limit covers all memory, so a thread keeps it at the size of the cache plus
whatever else the processes use. The group is nested in the benchmark's own group.
"""

import os
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from bench.processes import BenchFailed
from bench.volume.device import wait_until

_CONTROLLER = Path("/sys/fs/cgroup/memory")
_ADJUST_SECONDS = 0.05


class PageCache:
    """The page cache of the processes that were started with ``wrap``."""

    def __init__(self, group: Path) -> None:
        self._group = group

    def wrap(self, command: list[str]) -> list[str]:
        script = 'echo $$ > "$0" && exec "$@"'
        return ["sh", "-c", script, str(self._group / "cgroup.procs"), *command]

    def size_bytes(self) -> int:
        lines = (self._group / "memory.stat").read_text().splitlines()
        return int(dict(line.split() for line in lines)["cache"])

    @contextmanager
    def limited(self, size_bytes: int) -> Iterator[None]:
        limit, is_done = self._group / "memory.limit_in_bytes", threading.Event()

        def adjust() -> None:
            while not is_done.wait(_ADJUST_SECONDS):
                used = int((self._group / "memory.usage_in_bytes").read_text())
                with suppress(OSError):  # The excess pages are being read or written.
                    limit.write_text(str(used - self.size_bytes() + size_bytes))

        thread = threading.Thread(target=adjust)
        thread.start()
        try:
            yield
        finally:
            is_done.set()
            thread.join()
            limit.write_text("-1")


@contextmanager
def page_cache() -> Iterator[PageCache]:
    """Creates a group. Its processes must be stopped before the block ends."""
    lines = Path("/proc/self/cgroup").read_text().splitlines()
    own = dict(line.split(":", 2)[1:] for line in lines).get("memory")
    if own is None:
        raise BenchFailed("limiting the page cache needs the memory controller of cgroup v1")
    group = Path(tempfile.mkdtemp(prefix="bench-", dir=_CONTROLLER / own.lstrip("/")))
    try:
        (group / "memory.swappiness").write_text("0")
        yield PageCache(group)
    finally:
        wait_until(lambda: not (group / "cgroup.procs").read_text(), "the processes to exit")
        group.rmdir()


def evict(file: Path) -> None:
    """Removes a file from the page cache. A page counts against the group that first reads it."""
    with file.open("rb") as handle:
        os.fsync(handle)
        os.posix_fadvise(handle.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
