"""Splits a snapshot set into more partitions (``perdure snapshots split``).

The result is an ordinary snapshot set, so every kind of restore works and all nodes restore
identical bytes. The new set is written to a separate destination, leaving the source unchanged.
"""

import hashlib
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import msgspec

import perdure
from perdure.core.entropy import Entropy
from perdure.core.errors import DataDirectoryUnwritable, InvalidConfiguration
from perdure.core.limits import MIB, PARTITIONS_MAX
from perdure.engine.commands.apply_version import PACKED_ROWS
from perdure.engine.split_messages import deliver_messages
from perdure.engine.split_rows import ChildRow, Split, divide_rows
from perdure.engine.tables.memtable import ROW_OVERHEAD_BYTES
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.snapshots.formats.row_chunks import Row
from perdure.node.snapshots.formats.saved_registers import installation_register
from perdure.node.snapshots.formats.snapshot_files import (
    SnapshotOwner,
    check_tables,
    chunk_ranges,
    claim_prefix,
    get_image,
    make_manifest,
    put_chunk,
    put_manifest,
    put_set,
    read_usable_manifest,
)
from perdure.node.snapshots.formats.snapshot_format import (
    Manifest,
    SetMember,
    SnapshotSet,
    SplitSource,
    chunk_key,
)
from perdure.node.snapshots.formats.table_backup import (
    TABLES_FILE,
    FolderImage,
    ImagePart,
    insert_rows,
    install_tables,
    read_meta,
)
from perdure.node.snapshots.restore.restore import check_members
from perdure.node.streams.follower_split import divide_followers
from perdure.storage.lmdb_store import LmdbStore
from perdure.storage.madvise import release_mapped_pages
from perdure.storage.object_store import ObjectStore

# How much row data a split buffers in memory before writing it.
SPLIT_BUFFER_BYTES = 16 * MIB


Progress = Callable[[str], None]
"""Receives a description of the current step, several times per second."""


class SplitTarget(msgspec.Struct, frozen=True, kw_only=True):
    """The destination and settings for a split."""

    store: ObjectStore
    partition_count: int
    # The folder for temporary files.
    work_folder: Path
    # For an in-place split, the fingerprint of the cluster that will continue from the new set.
    fingerprint: str | None = None


def split_set(
    store: ObjectStore,
    document: SnapshotSet,
    target: SplitTarget,
    entropy: Entropy,
    progress: Progress,
) -> SnapshotSet:
    """Splits a snapshot set into more partitions, and stores and returns the new set.

    The new set is published atomically, so it is safe to call this again after an interruption.

    Raises:
        InvalidConfiguration: The new number of partitions isn't a multiple of the old one.
        DataDirectoryUnwritable: The work folder is full or can't be written.
        SnapshotForeign: The target has other snapshots, or the set is from a newer release.
        SnapshotDamaged: The set can't be read.
    """
    check_members(document)
    check_count(len(document.members), target.partition_count)
    manifests = [
        read_usable_manifest(store, member.partition, member.snapshot, document.fingerprint)
        for member in document.members
    ]
    # A second attempt gets the same fingerprint, so it can use the same destination.
    origin = f"{document.fingerprint}/{document.name}/{target.partition_count}"
    owner = SnapshotOwner(
        fingerprint=target.fingerprint or hashlib.sha256(origin.encode()).hexdigest()[:32],
        cluster=document.cluster,
        partition_count=target.partition_count,
        software=perdure.__version__,
    )
    try:
        _check_space(target, manifests)
        claim_prefix(target.store, owner)
        with tempfile.TemporaryDirectory(prefix="splitting-", dir=target.work_folder) as folder:
            job = _Job(document, target, owner, Path(folder), entropy, progress)
            for manifest in manifests:
                job.download(store, manifest)
            job.deliver_messages()
            members = [member for each in manifests for member in job.split(each.partition)]
    except OSError as error:
        raise DataDirectoryUnwritable(
            f"{target.work_folder} can't be written: {error.strerror or error}. Free some space"
            + _work_dir_advice(target)
        ) from error
    registers = document.registers
    if registers is not None:
        registers = registers | installation_register(document)
    result: SnapshotSet = msgspec.structs.replace(
        document,
        fingerprint=owner.fingerprint,
        id=job.id,
        software=owner.software,
        members=tuple(members),
        log=None,  # The increments refer to the old partitions.
        registers=registers,
        split_from=None if target.fingerprint else _source_of(document, target.partition_count),
    )
    put_set(target.store, result)
    return result


def check_count(old: int, new: int) -> None:
    """Raises ``InvalidConfiguration`` unless ``old`` partitions can be split into ``new``."""
    if new <= old or new % old or new > PARTITIONS_MAX:
        examples = [str(old * factor) for factor in (2, 3, 4) if old * factor <= PARTITIONS_MAX]
        raise InvalidConfiguration(
            f"a set with {old} partitions can't be split into {new}: the new number must be a "
            f"larger multiple of {old}, up to {PARTITIONS_MAX}"
            + (f". Try {', '.join(examples)}" if examples else "")
        )


def _source_of(document: SnapshotSet, partition_count: int) -> SplitSource:
    lsns = tuple(member.snapshot.lsn for member in document.members)
    source = document.split_from or SplitSource(document.fingerprint, document.name, lsns)
    inherited = tuple(lsn for lsn in source.lsns for _ in range(partition_count // len(lsns)))
    return SplitSource(source.fingerprint, source.name, inherited)


def _work_dir_advice(target: SplitTarget) -> str:
    return "" if target.fingerprint else ", or choose another --work-dir"


def _check_space(target: SplitTarget, manifests: list[Manifest]) -> None:
    folder = target.work_folder
    sizes = [manifest.size for manifest in manifests]
    needed, free = sum(sizes) + max(sizes), shutil.disk_usage(folder).free
    if free < needed:
        raise DataDirectoryUnwritable(
            f"splitting this set needs at least {needed // MIB + 1} MiB in {folder}, but only "
            f"{free // MIB} MiB are free: free some space{_work_dir_advice(target)}"
        )


class _Job:
    """The working state of one ``split_set`` call, with its temporary files in ``folder``."""

    def __init__(
        self,
        document: SnapshotSet,
        target: SplitTarget,
        owner: SnapshotOwner,
        folder: Path,
        entropy: Entropy,
        progress: Progress,
    ) -> None:
        self.id = f"{entropy.bits(64):016x}"
        self._document = document
        self._target = target
        self._owner = owner
        self._folder = folder
        self._progress = progress
        self._parent_count = len(document.members)
        self._may_pack: dict[int, bool] = {}  # by parent

    def download(self, store: ObjectStore, manifest: Manifest) -> None:
        step = f"downloading partition {manifest.partition + 1}/{self._parent_count}"
        part_count = len(manifest.chunks) + len(manifest.packs)

        def parts() -> Iterator[ImagePart]:
            for number, part in enumerate(get_image(store, manifest), 1):
                self._progress(f"{step}: {100 * number // part_count}%")
                yield part

        folder = self._parent(manifest.partition)
        check = partial(check_tables, manifest)
        self._may_pack[manifest.partition] = may_pack = manifest.apply_version >= PACKED_ROWS
        install_tables(parts(), folder, check, may_pack=may_pack)

    def deliver_messages(self) -> None:
        fingerprint = bytes.fromhex(self._document.fingerprint)
        record_count = 0

        def on_applied(store: PartitionStore) -> None:
            nonlocal record_count
            record_count += 1
            self._progress(f"delivering messages between partitions: {record_count:,} records")
            if store.active.bytes * self._parent_count > SPLIT_BUFFER_BYTES:
                store.flush_inline()

        with ExitStack() as stack:
            stores: list[PartitionStore] = []
            for partition in range(self._parent_count):
                tables = stack.enter_context(closing(LmdbStore(self._parent(partition))))
                stores.append(PartitionStore(tables, fingerprint, partition))
            deliver_messages(stores, self._document.created_ms, on_applied)
            for store in stores:
                store.flush_inline()

    def split(self, parent: int) -> list[SetMember]:
        """Splits the partition ``parent`` into child partitions.

        A snapshot of each child is uploaded and returned. The local files of the parent and the
        children are deleted.
        """
        count = self._target.partition_count
        with closing(LmdbStore(self._parent(parent))) as tables:
            split = Split(
                tables=tables,
                partition=parent,
                factor=count // self._parent_count,
                partition_count=count,
                fingerprint=bytes.fromhex(self._owner.fingerprint),
                epoch=max(member.snapshot.epoch for member in self._document.members),
            )
            self._write_children(parent, divide_followers(split, divide_rows(split)))
        shutil.rmtree(self._parent(parent))
        return [self._upload(child) for child in split.children]

    def _write_children(self, parent: int, rows: Iterator[ChildRow]) -> None:
        buffers: dict[int, list[Row]] = {}
        size = row_count = 0

        def write() -> None:
            while buffers:
                child, buffered = buffers.popitem()
                self._child(child).mkdir(exist_ok=True)
                insert_rows(self._child(child), buffered, may_pack=self._may_pack[parent])
            release_mapped_pages(self._parent(parent) / TABLES_FILE)
            self._progress(
                f"splitting partition {parent + 1}/{self._parent_count}: {row_count:,} rows"
            )

        for child, key, value in rows:
            buffers.setdefault(child, []).append((key, value))
            row_count += 1
            size += len(key) + len(value) + ROW_OVERHEAD_BYTES
            if size > SPLIT_BUFFER_BYTES:
                write()
                size = 0
        write()

    def _upload(self, child: int) -> SetMember:
        store, folder = self._target.store, self._child(child)
        image = FolderImage(folder, read_meta(folder))
        try:
            ranges, chunks = chunk_ranges(image.size), []
            for number, chunk_range in enumerate(ranges):
                key = chunk_key(child, image.meta.applied_lsn, self.id, number)
                chunks.append(put_chunk(store, key, image, chunk_range))
                self._progress(
                    f"uploading partition {child + 1}/{self._target.partition_count}: "
                    f"{100 * len(chunks) // len(ranges)}%"
                )
            created_ms = self._document.created_ms
            manifest = make_manifest(image, tuple(chunks), self._owner, self.id, created_ms)
            return SetMember(child, put_manifest(store, manifest))
        finally:
            image.discard()

    def _parent(self, partition: int) -> Path:
        return self._folder / f"old-{partition}"

    def _child(self, partition: int) -> Path:
        return self._folder / f"new-{partition}"
