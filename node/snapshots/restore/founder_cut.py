"""Lets a cluster's founder, which has no tables, end a restore within an increment.

Everything here does blocking I/O.
"""

import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import IO

from perdure.core.errors import DataDirectoryUnwritable
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.snapshots.formats.increment_format import AppliedRecord, Increment
from perdure.node.snapshots.formats.increment_part import IncrementPart
from perdure.node.snapshots.formats.log_tail import DOWNLOADS_MAX
from perdure.node.snapshots.formats.snapshot_files import install_snapshot
from perdure.node.snapshots.restore.log_replay import find_sent
from perdure.node.snapshots.restore.part_cut import SentMessages, make_consistent
from perdure.node.snapshots.restore.restore import Backup
from perdure.node.snapshots.restore.restored_tail import RestoredTail
from perdure.storage.lmdb_store import LmdbStore


def with_consistent_end(
    backup: Backup, increments: Iterable[Increment], work_folder: Path
) -> Iterator[Increment]:
    """Yields the increments, and makes a final part consistent, as a single node's replay does.

    The tables that this needs are downloaded into ``work_folder``, one partition at a time.
    """

    def open_file() -> IO[bytes]:
        return TemporaryFile(dir=work_folder)

    for count, increment in enumerate(increments):
        if isinstance(increment, IncrementPart):
            tail = RestoredTail(backup.store, backup.document, count, open_file, DOWNLOADS_MAX)
            yield make_consistent(increment, partial(_find_sent, backup, tail, work_folder))
        else:
            yield increment


def _find_sent(
    backup: Backup,
    tail: RestoredTail,
    work_folder: Path,
    partition: int,
    records: Sequence[AppliedRecord],
) -> SentMessages:
    document = backup.document
    snapshot, fingerprint = document.members[partition].snapshot, document.fingerprint
    try:
        work_folder.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(dir=work_folder) as scratch:
            folder = Path(scratch) / "tables"
            install_snapshot(backup.store, partition, snapshot, fingerprint, folder)
            with closing(LmdbStore(folder, syncs=False)) as tables:
                tail.replay(partition, sys.maxsize, lambda: None, tables)
                store = PartitionStore(tables, bytes.fromhex(fingerprint), partition)
                return find_sent(document, store, records)
    except OSError as error:
        raise DataDirectoryUnwritable(
            f"{work_folder} can't be written: {error.strerror or error}. Nothing was restored; "
            "make room for one partition's tables, and start the node again"
        ) from error
