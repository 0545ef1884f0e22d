"""The local copies from which a set is uploaded, and the disk space that they may use.

If the disk has room, all partitions are copied at the start, so that no commit stays pinned during
an upload. Otherwise, each is copied just before its upload, and the others stay pinned because a
set is one moment. Pinned tables grow faster, and can't enlarge their memory maps.

How long an upload takes is up to the object store, which must never affect calls. The set is
therefore *abandoned*, which releases its pins and deletes its copies, before the disk reaches its
reserve or a pinned file reaches the end of its map.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

import msgspec

from perdure.core.errors import SnapshotsUnavailable
from perdure.core.executor import Executor, run_in_executor, submit_to_executor
from perdure.core.limits import COPY_MARGIN_BYTES, MIB
from perdure.core.timer import Timer
from perdure.node.snapshots.formats.table_backup import TableImage
from perdure.node.snapshots.sets.consistent_cut import HeldPartition
from perdure.node.snapshots.status import NO_DISK_SPACE

# How often a set checks its room. A node also checks after each flush.
COPY_CHECK_MS = 250
# The margin grows by this many times the most that the pinned files have grown between two checks.
# Large payloads grow them in large steps, and more flushes are under way when a check fails.
_MARGIN_STEPS = 4

T = TypeVar("T")


class CopyDeleter:
    """Deletes copies in the background, because freeing a large file would stall the event loop."""

    def __init__(self, thread: Executor) -> None:
        self.pending_bytes = 0  # the disk space that is about to become free
        self._thread = thread

    def delete(self, image: TableImage) -> None:
        """Removes a copy from its folder at once, and frees its space in the thread."""

        def finish(_: object) -> None:
            self.pending_bytes -= image.size

        image.unlink()
        self.pending_bytes += image.size
        self._thread.submit(image.discard, finish, finish)


class CopyPorts(msgspec.Struct, frozen=True, kw_only=True):
    """The thread and the disk that a set's copies use."""

    thread: Executor
    deleter: CopyDeleter
    free_bytes: Callable[[], int]
    reserve_bytes: Callable[[], int]
    # Appears in errors, because another node may report them.
    node_name: str


class SetCopies:
    """The copies of one set's tables on this node.

    This takes ownership of the ``held`` tables. Call ``start``, then ``upload`` for each partition
    in order, and always ``discard``.
    """

    def __init__(self, ports: CopyPorts, held: Sequence[HeldPartition]) -> None:
        self.partitions = frozenset(item.partition for item in held)
        self._ports = ports
        self._waiting = list(held)
        self._copying: HeldPartition | None = None
        self._images: dict[int, TableImage] = {}
        self._is_started = False  # True once the remaining pins depend on the object store.
        self._grown_bytes = self._step_bytes_max = 0
        self._failure: SnapshotsUnavailable | None = None
        self._upload: asyncio.Timeout | None = None  # expires when the set is abandoned
        self._timer = Timer()

    @property
    def used_bytes(self) -> int:
        """The disk space that the copies use, and that abandoning the set would free."""
        partial = self._copying.tables.copied_bytes if self._copying is not None else 0
        return partial + sum(image.size for image in self._images.values())

    async def start(self) -> None:
        """Copies the first partition, and the others too if they all fit.

        Raises:
            SnapshotsUnavailable: Not even one copy at a time fits, or the disk has failed.
        """
        if self._waiting:
            await self._copy_next()
        while self._waiting and self._can_copy_all():
            await self._copy_next()
        self._is_started = True
        self.check()

    async def upload(self, partition: int, send: Callable[[TableImage], Awaitable[T]]) -> T:
        """Passes a partition's copy to ``send``, then deletes it. Makes the copy if necessary.

        Raises:
            SnapshotsUnavailable: The set was abandoned, which cancels ``send``.
        """
        if partition not in self._images:
            await self._copy_next()
        image = self._images[partition]
        try:
            async with asyncio.timeout(None) as self._upload:
                result = await send(image)
        except TimeoutError:
            self._raise_if_abandoned()
            raise
        finally:
            self._upload = None
        await run_in_executor(self._ports.thread, image.discard)  # Freeing a large file is slow.
        self._images.pop(partition, None)
        return result

    def check(self) -> None:
        """Abandons the set if it is running out of room."""
        if self._failure is not None or not (self._waiting or self._copying or self._images):
            return
        self._timer.start(COPY_CHECK_MS / 1000, self.check)
        grown_bytes = sum(item.tables.grown_bytes for item in self._waiting)
        self._step_bytes_max = max(self._step_bytes_max, grown_bytes - self._grown_bytes)
        self._grown_bytes = grown_bytes
        if problem := self._find_lack_of_space() or self._find_full_map():
            self._failure = SnapshotsUnavailable(problem)
            if self._upload is not None:
                self._upload.reschedule(asyncio.get_running_loop().time())
            self.discard()

    def discard(self) -> None:
        """Releases the pinned tables and deletes the copies. This is idempotent."""
        self._timer.cancel()
        while self._waiting:
            self._waiting.pop().tables.release()
        while self._images:
            self._ports.deleter.delete(self._images.popitem()[1])

    @property
    def _margin_bytes(self) -> int:
        return COPY_MARGIN_BYTES + _MARGIN_STEPS * self._step_bytes_max

    def _can_copy_all(self) -> bool:
        # With a single margin, the next write would abandon the set.
        needed = sum(item.tables.size for item in self._waiting) + 2 * self._margin_bytes
        return self._ports.free_bytes() - self._ports.reserve_bytes() >= needed

    def _find_lack_of_space(self) -> str | None:
        free, reserve = self._ports.free_bytes(), self._ports.reserve_bytes()
        used = self.used_bytes
        uncopied = [*self._waiting, *filter(None, [self._copying])]
        # The present copies are deleted before the next one is made.
        needed = max([used, *(item.tables.size for item in uncopied)]) + self._margin_bytes
        if free + used - reserve >= needed:
            return None
        advice = "Enlarge the volume, or purge completed invocations"
        if self._is_started:
            advice += ". If the upload was unusually slow, check the object store too"
        return (
            f"{NO_DISK_SPACE} on the local disk of {self._ports.node_name}: the set needs "
            f"{-(-needed // MIB)} MiB in the data directory, and {(free + used) // MIB} MiB are "
            f"free, of which {reserve // MIB} MiB are reserved. {advice}"
        )

    def _find_full_map(self) -> str | None:
        full = next((item for item in self._waiting if not item.tables.can_grow), None)
        if full is None or not self._is_started:
            return None
        return (
            f"{NO_DISK_SPACE} on the local disk of {self._ports.node_name} all at once, and "
            f"partition {full.partition} grew too much while it waited for the other uploads. "
            "Enlarge the volume. If the upload was unusually slow, check the object store too"
        )

    def _raise_if_abandoned(self) -> None:
        if self._failure is not None:
            raise self._failure

    async def _copy_next(self) -> None:
        self.check()
        self._raise_if_abandoned()
        item = self._copying = self._waiting.pop(0)
        self._grown_bytes -= item.tables.grown_bytes
        # A copy can't be interrupted, and releases its tables itself when it finishes.
        copying = submit_to_executor(self._ports.thread, item.tables.copy)
        try:
            self._images[item.partition] = await asyncio.shield(copying)
        except asyncio.CancelledError:
            copying.add_done_callback(self._discard_copy)
            raise
        except OSError as error:
            raise SnapshotsUnavailable(
                f"the tables of partition {item.partition} can't be copied on the local disk of "
                f"{self._ports.node_name}: {error}"
            ) from error
        finally:
            self._copying = None
        self._raise_if_abandoned()

    def _discard_copy(self, copying: "asyncio.Future[TableImage]") -> None:
        if not copying.cancelled() and copying.exception() is None:
            self._ports.deleter.delete(copying.result())
