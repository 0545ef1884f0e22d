"""Performs the disk and object store I/O for an in-place split."""

import shutil
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import TypeVar

import perdure
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import DataDirectoryUnwritable, InvalidConfiguration, SnapshotForeign
from perdure.core.executor import PoolExecutor, run_in_executor
from perdure.core.failpoint import failpoint
from perdure.node.config.model import Config
from perdure.node.runtime.snapshot_setup import open_store
from perdure.node.snapshots.destination.generations import (
    OwnGeneration,
    folder_of,
    open_folder,
    read_generations,
    start_generation,
)
from perdure.node.snapshots.formats.snapshot_files import (
    SnapshotOwner,
    install_snapshot,
    read_usable_manifest,
)
from perdure.node.snapshots.formats.snapshot_format import Latest, SnapshotSet, encode, latest_key
from perdure.node.snapshots.pruning.generation_pruning import delete_abandoned
from perdure.node.snapshots.restore.restore import verify_set
from perdure.node.split.split_protocol import Progress
from perdure.node.upkeep.scrubber import SCRUB_FILES
from perdure.storage import wal
from perdure.storage.data_directory import COPIES_FOLDER, PARTITIONS_FOLDER
from perdure.storage.disk import sync_path
from perdure.storage.object_store import ObjectStore

T = TypeVar("T")

_STAGED_PREFIX = f"{PARTITIONS_FOLDER}.split-"


class NodeSplitSteps:
    """Implements ``SplitSteps``. ``folder`` is the node's data directory, which must be locked."""

    def __init__(self, config: Config, folder: Path, clock: Clock, entropy: Entropy) -> None:
        self._config = config
        self._folder = folder
        self._clock = clock
        self._entropy = entropy

    async def split(self, final: SnapshotSet, partitions: int, progress: Progress) -> SnapshotSet:
        return await self._in_thread(partial(self._split, final, partitions, progress))

    async def stage(self, id: str, document: SnapshotSet, progress: Progress) -> None:
        await self._in_thread(partial(self._stage, id, document, progress))
        failpoint("split.staged")

    async def verify(self, document: SnapshotSet, progress: Progress) -> None:
        def verify() -> None:
            self._check_newest(document)
            count, store = len(document.members), self._store_of(document)
            verify_set(
                store, document, lambda each: progress(_step("verifying", each.partition, count))
            )

        await self._in_thread(verify)

    async def start_generation(self, document: SnapshotSet) -> None:
        def start() -> None:
            destination, owner = self._destination(), _owner_of(document)
            generations = read_generations(destination)
            if all(each.folder != folder_of(owner) for each in generations):
                self._check_newest(document)
                now_ms = self._clock.now_ms()
                start_generation(destination, owner, generations[0], document, now_ms)

        failpoint("split.committed")
        await self._in_thread(start)

    def settle(self, committed_id: str) -> None:
        """Swaps in the data staged for the committed split, and deletes any other staged data."""
        for staged in list(self._folder.glob(f"{_STAGED_PREFIX}*")):
            if staged.name != _STAGED_PREFIX + committed_id:
                shutil.rmtree(staged)
                continue
            for name in (wal.FOLDER, PARTITIONS_FOLDER):
                if (self._folder / name).exists():
                    _empty(self._folder / name)
            for name in SCRUB_FILES:  # they refer to the old partition numbers
                (self._folder / name).unlink(missing_ok=True)
            sync_path(self._folder)
            failpoint("split.emptied")
            # Rename last: after a crash, the staged folder is what marks the old data as obsolete.
            staged.replace(self._folder / PARTITIONS_FOLDER)
            sync_path(self._folder)

    def _split(self, final: SnapshotSet, partitions: int, progress: Progress) -> SnapshotSet:
        from perdure.node.split.snapshot_split import SplitTarget, split_set

        destination = self._destination()
        source = OwnGeneration(destination, _owner_of(final)).open()
        folder = folder_of(_owner_of(final, partitions))
        if any(each.folder == folder for each in read_generations(destination)):
            raise SnapshotForeign(
                f"the destination already has a generation of this cluster with {partitions} "
                "partitions: choose another snapshots.destination"
            )
        delete_abandoned(destination, folder, final.fingerprint)
        work_folder = self._folder / COPIES_FOLDER  # emptied at every startup
        work_folder.mkdir(0o700, exist_ok=True)
        target = SplitTarget(
            store=open_folder(destination, folder),
            partition_count=partitions,
            work_folder=work_folder,
            fingerprint=final.fingerprint,
        )
        document = split_set(source, final, target, self._entropy, progress)
        # Once published, these are ordinary snapshots, from which replicas get their tables.
        for member in document.members:
            latest = Latest(
                fingerprint=document.fingerprint,
                partition=member.partition,
                version=1,
                retained=(member.snapshot,),
            )
            target.store.put(latest_key(member.partition), encode(latest))
        failpoint("split.stored")
        return document

    def _stage(self, id: str, document: SnapshotSet, progress: Progress) -> None:
        """Creates the staging folder, and on a single node downloads the new tables into it.

        Cluster nodes download their tables later, once partitions have been assigned to them.
        """
        store, staged = self._store_of(document), self._folder / (_STAGED_PREFIX + id)
        staged.mkdir(0o700, exist_ok=True)
        _empty(staged)
        for member in document.members:
            partition, snapshot = member.partition, member.snapshot
            read_usable_manifest(store, partition, snapshot, document.fingerprint)
            if not self._config.is_clustered:
                progress(_step("downloading new", partition, len(document.members)))
                folder = staged / str(partition)
                install_snapshot(store, partition, snapshot, document.fingerprint, folder)
        sync_path(staged)
        sync_path(self._folder)

    def _check_newest(self, document: SnapshotSet) -> None:
        generations = read_generations(self._destination())
        if not generations or generations[0].fingerprint != document.fingerprint:
            raise SnapshotForeign(
                "snapshots.destination no longer belongs to this cluster: set it back to the "
                "destination that the split started with"
            )

    def _destination(self) -> ObjectStore:
        destination = open_store(self._config.snapshots)
        if destination is None:
            raise InvalidConfiguration("a split needs snapshots.destination on every node")
        return destination

    def _store_of(self, document: SnapshotSet) -> ObjectStore:
        return open_folder(self._destination(), folder_of(_owner_of(document)))

    async def _in_thread(self, work: Callable[[], T]) -> T:
        with closing(PoolExecutor("split", 1)) as thread:
            try:
                return await run_in_executor(thread, work)
            except OSError as error:
                raise DataDirectoryUnwritable(
                    f"{self._folder} can't be written: {error.strerror or error}"
                ) from error


def _owner_of(document: SnapshotSet, partitions: int | None = None) -> SnapshotOwner:
    return SnapshotOwner(
        fingerprint=document.fingerprint,
        cluster=document.cluster,
        partition_count=partitions or len(document.members),
        software=perdure.__version__,
    )


def _step(verb: str, partition: int, count: int) -> str:
    return f"{verb} partition {partition + 1}/{count}"


def _empty(folder: Path) -> None:
    for path in folder.iterdir():
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
    sync_path(folder)
