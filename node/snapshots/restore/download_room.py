"""Decides how many snapshots a node downloads at once.

A snapshot is unpacked before it fills a partition's tables, so it briefly takes twice its size.
Downloads run concurrently while the disk has that much room for all of them, and otherwise one at a
time. A node that has room for its sets can therefore also be restored or seeded.
"""

import asyncio
from collections.abc import Callable, Generator
from contextlib import contextmanager

from perdure.core.limits import DISK_FREE_BYTES_MIN


class DownloadRoom:
    """The disk space that a node's downloads share. Use it only on the event loop."""

    def __init__(self, free_bytes: Callable[[], int]) -> None:
        self._free_bytes = free_bytes
        self._wanted: list[int] = []  # partitions that are looking for a snapshot
        self._waiting: list[int] = []
        self._running: list[tuple[int, int]] = []  # partitions and sizes
        self._released = asyncio.Event()

    @property
    def is_wanted(self) -> bool:
        """True while any partition is looking for a snapshot."""
        return bool(self._wanted)

    def is_waiting(self, partition: int) -> bool:
        """Returns True if the partition's download is waiting for others to free their space."""
        return partition in self._waiting

    @contextmanager
    def want(self, partition: int) -> Generator[None]:
        """Counts a partition's download before its size is known."""
        self._wanted.append(partition)
        try:
            yield
        finally:
            self._wanted.remove(partition)

    async def take(self, partition: int, size: int) -> Callable[[], None]:
        """Waits until a download may start. Call the result once its files have been deleted."""
        self._waiting.append(partition)
        try:
            while self._running and not self._fits_all(size):
                await self._released.wait()
        finally:
            self._waiting.remove(partition)
        self._running.append((partition, size))

        def release() -> None:
            self._running.remove((partition, size))
            self._released.set()
            self._released = asyncio.Event()

        return release

    def _fits_all(self, size: int) -> bool:
        # Waiting partitions count too, because they may get their tables from other nodes.
        count = len({*self._wanted, *(partition for partition, _ in self._running)})
        largest = max(size, *(other for _, other in self._running))
        reserve = DISK_FREE_BYTES_MIN + largest
        return self._free_bytes() - reserve >= 2 * count * largest
