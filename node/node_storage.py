"""A node's data directory, behind an interface that also allows in-memory storage."""

from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from perdure.cluster.metadata.file_store import FileMetadata
from perdure.core.executor import PoolExecutor
from perdure.core.ids import PartitionId
from perdure.core.structured_logging import logger
from perdure.node.process_setup import protect_data
from perdure.storage.data_directory import (
    COPIES_FOLDER,
    MARKER,
    PARTITIONS_FOLDER,
    lock_folder,
    open_disk,
    stopped_nodes_beside,
)
from perdure.storage.disk import Disk, FolderLock, OsDisk
from perdure.storage.kv_store import KeyValueStore
from perdure.storage.lmdb_build import check_lmdb_build
from perdure.storage.lmdb_store import COMPACTION_PREFIX, LmdbStore
from perdure.storage.wal import free_space_for_start

log = logger("node")

# The number of registers that a single node can write concurrently. At startup, it writes one per
# partition.
METADATA_THREADS = 8


class NodeStorage(Protocol):
    """A node's data directory, either on disk or in memory."""

    def open(self) -> Disk:
        """Opens the data directory and locks it for this node.

        Raises:
            DataDirectoryLocked: Another process is using the directory.
            DataDirectoryUnwritable: The directory or one of its files can't be created.
        """
        ...

    def open_tables(self, partition: PartitionId) -> KeyValueStore:
        """Opens a partition's tables, creating them if necessary."""
        ...

    def close(self) -> None:
        """Releases the lock on the data directory."""
        ...


class FolderStorage:
    """A data directory on the file system, with tables stored in LMDB."""

    def __init__(self, folder: Path) -> None:
        # The tables that have been opened so far.
        self.tables: dict[PartitionId, LmdbStore] = {}
        # Called on any thread if a write to the opened disk fails. See ``OsDisk``.
        self.on_failure: Callable[[OSError], object] = lambda _: None
        self._folder = folder
        self._lock: FolderLock | None = None

    def open(self) -> Disk:
        check_lmdb_build()
        self._lock = lock_folder(self._folder)
        protect_data(self._folder)
        disk = OsDisk(self._folder, self.on_failure)
        for pattern in (COPIES_FOLDER, f"{PARTITIONS_FOLDER}/*/{COMPACTION_PREFIX}*"):
            for copy in list(self._folder.glob(pattern)):  # left by a process that was killed
                import shutil

                shutil.rmtree(copy, ignore_errors=True)
        free_space_for_start(disk)
        if not disk.exists(MARKER) and (others := stopped_nodes_beside(self._folder)):
            log.warning(
                "data.empty",
                folder=str(self._folder),
                others=", ".join(others),
                advice=f"to continue with that data, set node-name = {others[0]}",
            )
        return disk

    def open_tables(self, partition: PartitionId) -> KeyValueStore:
        open_disk(self._folder).make_folder(PARTITIONS_FOLDER)
        folder = self._folder / PARTITIONS_FOLDER / str(partition)
        folder.mkdir(0o700, exist_ok=True)  # the first commit makes it durable
        store = self.tables[partition] = LmdbStore(folder)
        return store

    def close(self) -> None:
        if self._lock is not None:
            self._lock.release()


def open_metadata(storage: NodeStorage, disk: Disk) -> FileMetadata:
    """Opens the file-based metadata store of a node that isn't part of a cluster.

    If ``storage`` is on disk, the store uses a thread pool for its I/O.
    """
    has_files = isinstance(storage, FolderStorage)
    return FileMetadata(disk, PoolExecutor("metadata", METADATA_THREADS) if has_files else None)
