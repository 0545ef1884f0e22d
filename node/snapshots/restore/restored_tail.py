"""Brings a restored cluster's tables from their snapshot set to the end of its increments.

Everything here does blocking I/O.
"""

import weakref
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from io import SEEK_END
from itertools import takewhile
from threading import Lock
from typing import IO

import msgspec
import zstandard

from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.snapshots.formats.increment_format import AppliedRecord
from perdure.node.snapshots.formats.log_tail import Tail
from perdure.node.snapshots.formats.snapshot_format import SnapshotSet
from perdure.node.snapshots.restore.log_replay import replay_partition
from perdure.storage.kv_store import KeyValueStore
from perdure.storage.object_store import ObjectStore


class RestoredTail:
    """The first ``count`` increments after a set, which all of a node's replicas share.

    A restore to a time may have used only a part of the last one, so ``replay`` takes an LSN.

    They are downloaded on first use, and sorted by partition into the temporary file that
    ``open_file`` returns. The file is closed once no download refers to this object.
    """

    def __init__(
        self,
        store: ObjectStore,
        document: SnapshotSet,
        count: int,
        open_file: Callable[[], IO[bytes]],
        downloads_max: int,
    ) -> None:
        self._open_tail = partial(Tail, store, document, downloads_max)
        self._count = count
        self._document = document
        self._open_file = open_file
        self._file: IO[bytes] | None = None
        self._batches: dict[int, list[tuple[int, int]]] = defaultdict(list)  # offsets and sizes
        # Replays run one at a time, because each competes with the event loop for the GIL.
        self._lock = Lock()

    def replay(
        self, partition: int, lsn: int, on_progress: Callable[[], None], tables: KeyValueStore
    ) -> None:
        """Applies a partition's records up to ``lsn`` to ``tables``, which come from the set.

        Raises:
            PerdureError: The increments can't be read or applied.
            OSError: The disk is full or has failed.
        """
        with self._lock:
            file = self._file = self._file or self._download(on_progress)

            def read(offset: int, size: int) -> list[AppliedRecord]:
                on_progress()
                file.seek(offset)
                packed = zstandard.decompress(file.read(size))
                return msgspec.msgpack.decode(packed, type=list[AppliedRecord])

            store = PartitionStore(tables, bytes.fromhex(self._document.fingerprint), partition)
            records = (each for batch in self._batches[partition] for each in read(*batch))
            replay_partition(
                self._document, partition, takewhile(lambda r: r.lsn <= lsn, records), store
            )

    def _download(self, on_progress: Callable[[], None]) -> IO[bytes]:
        self._batches.clear()
        file = self._open_file()
        close = weakref.finalize(self, _discard, file)
        try:
            for increment in self._open_tail().read_first(self._count):
                on_progress()
                batches = defaultdict[int, list[AppliedRecord]](list)
                for record in increment.records:
                    batches[record.partition].append(record)
                for partition, records in batches.items():
                    content = zstandard.compress(msgspec.msgpack.encode(records), 1)
                    self._batches[partition].append((file.seek(0, SEEK_END), file.write(content)))
        except BaseException:  # bulkhead: frees the disk space, then raises the error again
            close()
            raise
        return file


def _discard(file: IO[bytes]) -> None:
    with suppress(OSError):  # Closing flushes, which fails on a full disk.
        file.close()
