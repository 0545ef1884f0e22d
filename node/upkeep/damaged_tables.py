"""Quarantines a replica's damaged table file, so that a fresh copy can replace it.

The damaged file is retained for inspection, and in case no other copy exists. Each partition keeps
only its latest damaged file. The file remains until an operator deletes it or data is erased from
the partition.
"""

from perdure.core.structured_logging import logger
from perdure.storage.data_directory import PARTITIONS_FOLDER
from perdure.storage.disk import Disk

log = logger("partition")


def damaged_file(partition: int | str) -> str:
    """Returns the path of a partition's quarantined file, relative to the data directory."""
    return f"{PARTITIONS_FOLDER}/{partition}/data.mdb.damaged"


class DamagedTables:
    """Tracks this node's quarantined table files, including those from before a restart."""

    def __init__(self, disk: Disk, partition_count: int) -> None:
        self._disk = disk
        self._known = {each for each in range(partition_count) if disk.exists(damaged_file(each))}

    def partitions(self) -> frozenset[int]:
        """Returns the partitions whose damaged file still exists."""
        return frozenset(each for each in self._known if self._disk.exists(damaged_file(each)))

    def set_aside(self, partition: int, reason: str) -> None:
        """Quarantines a partition's table file by renaming it. The file must be closed."""
        folder, file = f"{PARTITIONS_FOLDER}/{partition}", damaged_file(partition)
        self._disk.rename(f"{folder}/data.mdb", file)
        self._disk.sync_folder(folder)
        self._known.add(partition)
        log.error("partition.tables.damaged", partition=partition, file=file, reason=reason)

    def delete(self, partition: int) -> None:
        """Deletes a partition's damaged file, if there is one."""
        if self._disk.exists(damaged_file(partition)):
            self._disk.remove(damaged_file(partition))
            self._disk.sync_folder(f"{PARTITIONS_FOLDER}/{partition}")
