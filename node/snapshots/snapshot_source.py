"""Provides tables from snapshots to replicas that need records which the log no longer has.

A source is the cluster's own destination, or that of the cluster from which this one was restored.
Tables get the fingerprint of this cluster on the way. A snapshot is downloaded and checked
completely before its rows are returned, in the same format as from another node.
"""

import asyncio
import sys
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from functools import partial
from typing import Protocol, TypeVar

import msgspec

from perdure.core.errors import (
    PerdureError,
    SnapshotDamaged,
    SnapshotNotFound,
    SnapshotsUnavailable,
)
from perdure.core.executor import Executor, run_in_executor, submit_to_executor
from perdure.core.limits import DISK_FREE_BYTES_MIN, MIB, TABLES_CHUNK_BYTES, TABLES_CHUNK_ROWS
from perdure.core.structured_logging import logger
from perdure.engine.tables.meta import META_KEY, Meta
from perdure.node.snapshots.row_chunks import Row
from perdure.node.snapshots.snapshot_files import (
    check_tables,
    get_image,
    read_latest,
    read_usable_manifest,
)
from perdure.node.snapshots.snapshot_format import Retained, SnapshotSet
from perdure.node.snapshots.table_backup import ImagePart
from perdure.storage.object_store import ObjectStore

log = logger("snapshots")

T = TypeVar("T")


class Unpacked(Protocol):
    """Tables of a downloaded snapshot. All methods can run on any thread."""

    @property
    def meta(self) -> Meta:
        """Metadata that the tables have about themselves."""
        ...

    def scan(self, lower: bytes, rows_max: int, bytes_max: int) -> list[Row]:
        """Returns rows in the order of their keys, starting at ``lower``."""
        ...

    def discard(self) -> None:
        """Deletes the downloaded tables."""
        ...


Unpack = Callable[[int, Iterator[ImagePart]], Unpacked]
"""Unpacks a partition's snapshot from its parts, on a thread. Raises SnapshotDamaged, OSError."""


class SnapshotStore(msgspec.Struct, frozen=True, kw_only=True):
    """An object store with snapshots. ``fingerprint``: of their cluster, 32 hex digits.

    ``document``: the set that this cluster was restored from. None: all published snapshots are
    used.
    """

    store: ObjectStore
    fingerprint: str
    document: SnapshotSet | None = None

    def retained(self, partition: int) -> Sequence[Retained]:
        """Returns the partition's snapshots, best first. This call blocks."""
        if self.document is not None:
            members = self.document.members
            return [item.snapshot for item in members if item.partition == partition]
        latest = read_latest(self.store, partition, self.fingerprint)
        return latest.retained if latest is not None else ()


class SnapshotSource:
    """Provides tables to the replicas of one node, from several sources in order of preference.

    ``fingerprint``: of the node's cluster. ``free_bytes``: of the disk on which snapshots are
    unpacked.
    """

    def __init__(
        self,
        sources: Sequence[SnapshotStore],
        threads: Executor,
        unpack: Unpack,
        fingerprint: bytes,
        free_bytes: Callable[[], int] = lambda: sys.maxsize,
    ) -> None:
        self._sources = sources
        self._threads = threads
        self._unpack = unpack
        self._fingerprint = fingerprint
        self._free_bytes = free_bytes

    async def rows(self, partition: int, lsn_min: int) -> AsyncGenerator[list[Row], None]:
        """Yields all rows of tables that have applied ``lsn_min``, in ascending order of their
        keys.

        Raises:
            SnapshotNotFound: there is no such snapshot.
            PerdureError: there is one, but it can't be used.
        """
        image = await self._find(partition, lsn_min)
        try:
            lower = b""
            while rows := await self._run(
                partial(image.scan, lower, TABLES_CHUNK_ROWS, TABLES_CHUNK_BYTES)
            ):
                lower = rows[-1][0] + b"\0"
                yield [self._adopt(row) for row in rows]
        finally:
            self._discard(image)

    async def _find(self, partition: int, lsn_min: int) -> Unpacked:
        failure: PerdureError | None = None
        newest = 0
        for source in self._sources:
            try:
                retained = await self._run(partial(source.retained, partition))
            except PerdureError as error:
                failure = error
                continue
            newest = max([newest, *(item.lsn for item in retained)])
            for item in retained:
                if item.lsn >= lsn_min:
                    try:
                        return await self._get(source, partition, item)
                    except PerdureError as error:
                        failure = error
                        _log_damaged(partition, item, error)
        raise failure or SnapshotNotFound(
            f"partition {partition} needs a snapshot at {lsn_min} or later, the newest is "
            f"{newest or 'none'}"
        )

    async def _get(self, source: SnapshotStore, partition: int, retained: Retained) -> Unpacked:
        # A download can't be stopped. If it is cancelled, its result is deleted afterwards.
        fetching = submit_to_executor(
            self._threads, partial(self._fetch, source, partition, retained)
        )
        try:
            return await asyncio.shield(fetching)
        except asyncio.CancelledError:
            fetching.add_done_callback(self._discard_fetched)
            raise

    def _discard_fetched(self, fetching: "asyncio.Future[Unpacked]") -> None:
        if not fetching.cancelled() and fetching.exception() is None:
            self._discard(fetching.result())

    def _discard(self, image: Unpacked) -> None:
        self._threads.submit(image.discard, _ignore, _ignore)

    def _fetch(self, source: SnapshotStore, partition: int, retained: Retained) -> Unpacked:
        manifest = read_usable_manifest(source.store, partition, retained, source.fingerprint)
        if self._free_bytes() - manifest.size < DISK_FREE_BYTES_MIN:
            # It would fill the disk, and the log could not be written, at each attempt.
            raise SnapshotsUnavailable(
                f"there is not enough disk space for a snapshot of partition {partition}, which "
                f"takes {manifest.size // MIB + 1} MiB"
            )
        try:
            image = self._unpack(partition, get_image(source.store, manifest))
        except OSError as error:
            raise SnapshotsUnavailable(
                f"there is not enough disk space for a snapshot: {error}"
            ) from error
        try:
            check_tables(manifest, image.meta)
        except SnapshotDamaged:
            image.discard()
            raise
        return image

    def _adopt(self, row: Row) -> Row:
        if row[0] != META_KEY:
            return row
        meta = msgspec.msgpack.decode(row[1], type=Meta)
        ours: Meta = msgspec.structs.replace(meta, fingerprint=self._fingerprint)
        return row[0], msgspec.msgpack.encode(ours)

    async def _run(self, job: Callable[[], T]) -> T:
        return await run_in_executor(self._threads, job)


def _ignore(_: object) -> None:
    """Ignores the outcome of deleting files."""


def _log_damaged(partition: int, snapshot: Retained, failure: PerdureError) -> None:
    if isinstance(failure, SnapshotDamaged):
        log.error("snapshots.damaged", partition=partition, lsn=snapshot.lsn, reason=str(failure))
