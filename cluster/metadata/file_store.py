"""The single-node metadata store: one atomically replaced file per register.

The data directory is locked, so this process is the only writer. Each file contains the version
(u64), a CRC of the version and value (u32), and the value. If a write fails for any reason other
than a full disk or a lack of file descriptors, the state on disk is unknown and all later calls
fail. The disk reports such a failure to the node, which stops.
"""

import asyncio
import errno
import zlib
from collections.abc import Callable, Mapping
from functools import partial

from perdure.cluster.metadata.register_store import (
    CasOutcome,
    Conflict,
    Versioned,
    Watchers,
    check_size,
)
from perdure.core.errors import DataDirectoryDamaged, DiskFull, MetadataUnavailable
from perdure.core.executor import Executor, run_in_executor
from perdure.core.invariant import invariant
from perdure.storage.disk import Disk, DiskFullError

FOLDER = "metadata"


class FileMetadata:
    """Stores registers in the data directory's ``metadata`` folder.

    With ``threads``, different registers are written concurrently, which lets the disk combine
    their syncs. Otherwise, each write blocks the event loop.
    """

    def __init__(self, disk: Disk, threads: Executor | None = None) -> None:
        self._disk = disk
        self._threads = threads
        self._writes: dict[str, asyncio.Task[Versioned]] = {}  # in-flight writes, by key
        self._values: dict[str, Versioned] = {}
        self._watchers = Watchers()
        self._failure: OSError | None = None
        disk.make_folder(FOLDER)
        for name in disk.list_folder(FOLDER):
            if not name.endswith(".tmp"):
                self._values[_key(name)] = self._read(name)

    async def get(self, key: str) -> Versioned | None:
        self._check_failure()
        return self._values.get(key)

    async def scan(self, prefix: str) -> dict[str, Versioned]:
        self._check_failure()
        return {key: at for key, at in sorted(self._values.items()) if key.startswith(prefix)}

    def current(self) -> Mapping[str, Versioned]:
        """Returns the last acknowledged value of every register, without yielding."""
        return self._values

    async def cas(self, key: str, expected: int | None, value: bytes) -> CasOutcome:
        """Performs a compare-and-set, as described in ``MetadataStore.cas``.

        Raises:
            DiskFull, MetadataTooLarge: Nothing was written.
            MetadataUnavailable: Too many files are open. The value may appear after a restart.
            OSError: This or an earlier write failed.
        """
        check_size(key, value)
        # Serialize writes per key, or two callers could both pass the version check.
        while (other := self._writes.get(key)) is not None:
            await asyncio.wait((other,))
        self._check_failure()
        known = self._values.get(key)
        version = known.version if known is not None else None
        if version != expected:
            return Conflict(version)
        written = Versioned((version or 0) + 1, value)
        if self._threads is None:
            return await self._write(key, written)
        write = self._writes[key] = asyncio.ensure_future(self._write(key, written))
        # The thread finishes the write even if the caller is cancelled, so the cache must follow.
        return await asyncio.shield(write)

    async def _write(self, key: str, written: Versioned) -> Versioned:
        head, value = written.version.to_bytes(8, "little"), written.value
        crc = zlib.crc32(value, zlib.crc32(head)).to_bytes(4, "little")
        replace = partial(self._disk.replace, f"{FOLDER}/{_name(key)}", head + crc + value)
        try:
            if self._threads is None:
                replace()
            else:
                await run_in_executor(self._threads, replace)
        except DiskFullError as error:
            raise DiskFull(
                f"there is not enough disk space for metadata key {key} ({error.strerror}): "
                "free some space"
            ) from error
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE):
                raise MetadataUnavailable(
                    f"metadata key {key} can't be written, because too many files are open: raise "
                    "the limit (ulimit -n), or close some connections"
                ) from error
            self._failure = error
            raise
        finally:
            self._writes.pop(key, None)
        self._values[key] = written
        self._watchers.notify(key)
        return written

    def watch(self, prefix: str, on_change: Callable[[str], None]) -> Callable[[], None]:
        return self._watchers.add(prefix, on_change)

    async def wait_for_writes(self) -> None:
        """Waits for the writes that are in flight, including those whose callers were cancelled."""
        if self._writes:
            await asyncio.wait(tuple(self._writes.values()))

    async def aclose(self) -> None:
        """Waits for in-flight writes and shuts down the threads."""
        await self.wait_for_writes()
        if self._threads is not None:
            self._threads.close()

    def _check_failure(self) -> None:
        if self._failure is not None:
            raise OSError(
                f"the metadata can't be trusted after a failed write ({self._failure}): check the "
                "disk, then restart the node"
            ) from self._failure

    def _read(self, name: str) -> Versioned:
        content = self._disk.read_file(f"{FOLDER}/{name}")
        head, crc, value = content[:8], content[8:12], content[12:]
        if len(head + crc) < 12 or int.from_bytes(crc, "little") != zlib.crc32(
            value, zlib.crc32(head)
        ):
            raise DataDirectoryDamaged(
                f"{FOLDER}/{name} is damaged: restore the data directory from a backup"
            )
        return Versioned(int.from_bytes(head, "little"), value)


def _name(key: str) -> str:
    # Slashes become dots, so literal dots, as in a node name, have to be escaped.
    invariant(key != "", "invalid metadata key", key=key)
    return key.replace("%", "%25").replace(".", "%2E").replace("/", ".")


def _key(name: str) -> str:
    return name.replace(".", "/").replace("%2E", ".").replace("%25", "%")
