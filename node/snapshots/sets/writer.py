"""Writes snapshots of the partitions that this node leads.

Tables are copied in the background (``copies.py``), and then uploaded and published. Unchanged
partitions are skipped, and superseded snapshots are deleted after a grace period.
``scheduler.py`` decides when to take snapshots.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress

import msgspec

from perdure.core.clock import Clock
from perdure.core.errors import ObjectStoreUnavailable, SnapshotForeign, SnapshotsUnavailable
from perdure.core.executor import Executor
from perdure.core.ids import PartitionId
from perdure.core.limits import SNAPSHOT_GRACE_MS
from perdure.node.partition.processor import Processor
from perdure.node.snapshots.formats.snapshot_format import Latest, Retained, SetMember, SnapshotSet
from perdure.node.snapshots.policy import Published
from perdure.node.snapshots.sets.consistent_cut import HeldPartition, Hold
from perdure.node.snapshots.sets.copies import CopyDeleter, CopyPorts, SetCopies
from perdure.node.snapshots.sets.repository import SnapshotRepository

# Shortest interval between searches for unused packs. Each reads all manifests of a partition.
SNAPSHOT_PRUNE_MS = 15 * 60_000
# Coordinators, which may run another release, recognize a busy node by this exact text.
BUSY = "another snapshot is in progress: this one will be retried"


class SnapshotWriterPorts(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot writer's dependencies."""

    repository: SnapshotRepository
    # Pins the current state of a partition's tables.
    hold: Hold
    # Copies tables, one partition at a time.
    copy_thread: Executor
    # Frees the copies of unfinished sets, even while ``copy_thread`` is busy.
    delete_thread: Executor
    # Returns the free space on the disk that holds the copies.
    free_bytes: Callable[[], int]
    # Returns how much of that space the copies must leave free.
    reserve_bytes: Callable[[], int]
    clock: Clock
    # Called with a partition's archived LSN.
    on_archived: Callable[[PartitionId, int], None] = lambda _partition, _lsn: None
    # True if no other node publishes snapshots for this cluster.
    is_single_node: bool = True
    node_name: str = "this node"


def pinned_by(sets: Sequence[SnapshotSet]) -> frozenset[str]:
    """Returns the ids of all snapshots that the sets reference."""
    return frozenset(member.snapshot.id for document in sets for member in document.members)


class SnapshotWriter:
    """Uploads and publishes this node's snapshots, and deletes superseded ones."""

    def __init__(self, ports: SnapshotWriterPorts) -> None:
        self.ports = ports
        # The published snapshots of each partition that this node has led.
        self.latest: dict[int, Latest] = {}
        self.is_busy = False  # True during a cluster-wide snapshot.
        # Returns True while this node has yet to follow a recovery into a new generation.
        self.is_generation_outdated: Callable[[], bool] = lambda: False
        # Returns the space that a compaction is using. The reserve already includes it.
        self.compaction_bytes: Callable[[], int] = lambda: 0
        self._copies: SetCopies | None = None  # the latest set's copies
        self._deleter = CopyDeleter(ports.delete_thread)
        self._loaded_epochs: dict[int, int] = {}
        self._rejection: SnapshotForeign | None = None
        self._evicted: list[tuple[float, int, Retained]] = []
        self._unpruned: set[int] = set()  # partitions that may have unused packs
        self._prune_at = 0.0

    async def load_latest(self, led: Sequence[Processor]) -> list[Processor]:
        """Refreshes the list of published snapshots after leadership changes.

        A partition's ``latest.json`` is read once per leader epoch, and the archived LSN is
        reported to the ``on_archived`` callback. Returns the processors of the refreshed
        partitions.

        Raises:
            SnapshotForeign: A standalone node's tables are older than a published snapshot.
        """
        if self._rejection is not None:
            raise self._rejection
        fresh = [item for item in led if self._loaded_epochs.get(item.partition) != _epoch_of(item)]
        for processor in fresh:
            partition, term = processor.partition, _epoch_of(processor)
            latest = await self.ports.repository.latest(partition)
            if latest is not None:
                if self.ports.is_single_node:
                    self._check_ours(processor, latest)
                self.latest[partition] = latest
                self.ports.on_archived(partition, latest.archived_lsn)
            else:  # The store may have lost it.
                self.latest.pop(partition, None)
            self._loaded_epochs[partition] = term
        return fresh

    def _check_ours(self, processor: Processor, latest: Latest) -> None:
        """Checks that a standalone node's tables aren't older than its last snapshot.

        Older tables mean that the data directory was rolled back, or that a copy of the node is
        running. The error is remembered, because this node will eventually reach the snapshot's LSN
        with different data. The snapshot would then be mistaken for the current state.

        Raises:
            SnapshotForeign: The snapshot is ahead of the tables.
        """
        if latest.newest_lsn > processor.store.applied_lsn:
            self._rejection = SnapshotForeign(
                f"there is a snapshot of partition {processor.partition} at {latest.newest_lsn}, "
                f"but this node is at {processor.store.applied_lsn}: an older copy of its data "
                "directory was put back, or a copy of the node is running. Set "
                "snapshots.destination to an empty location"
            )
            raise self._rejection

    def forget(self) -> None:
        """Makes the next ``load_latest`` call reread every partition from the object store.

        Use this when the store's contents may have changed.
        """
        self._loaded_epochs.clear()

    def start_over(self) -> None:
        """Forgets all snapshots, because they belong to the previous generation."""
        self.forget()
        self.latest.clear()
        self._evicted.clear()
        self._unpruned.clear()

    async def copy(self, held: Sequence[HeldPartition]) -> SetCopies:
        """Starts copying the partitions that have changed since their last snapshot.

        Pass the result to ``store``, or discard it. After an error, all tables are released.
        """
        ports, changed = self.ports, list[HeldPartition]()
        for item in held:
            latest = self.latest.get(item.partition)
            if latest is not None and latest.newest_lsn == item.lsn:
                item.tables.release()
            else:
                changed.append(item)
        copy_ports = CopyPorts(
            thread=ports.copy_thread,
            deleter=self._deleter,
            free_bytes=lambda: (
                ports.free_bytes() + self.compaction_bytes() + self._deleter.pending_bytes
            ),
            reserve_bytes=ports.reserve_bytes,
            node_name=ports.node_name,
        )
        copies = self._copies = SetCopies(copy_ports, changed)
        try:
            await copies.start()
        except BaseException:  # bulkhead: releases all tables, then raises the error again
            copies.discard()
            raise
        return copies

    async def store(
        self, held: Sequence[HeldPartition], copies: SetCopies, pinned: frozenset[str]
    ) -> list[SetMember]:
        """Uploads and publishes the ``copies`` returned by ``copy``.

        Returns a snapshot for every partition in ``held``, reusing the previous one if the
        partition is unchanged. ``pinned`` contains the IDs of older snapshots that must stay
        published. The copies are always discarded, even after an error.

        Raises:
            PerdureError: At least one snapshot couldn't be published.
        """
        try:
            return [
                SetMember(item.partition, await self._store_one(item, copies, pinned))
                for item in held
            ]
        finally:
            copies.discard()

    def check_copies(self) -> int:
        """Abandons the current set if it lacks room. Returns the disk space that its copies use."""
        if self._copies is None:
            return 0
        self._copies.check()
        return self._copies.used_bytes + self._deleter.pending_bytes

    async def delete_evicted(self) -> None:
        """Deletes superseded snapshots whose grace period is over.

        Pack files that are no longer used are pruned too, at most once every ``SNAPSHOT_PRUNE_MS``.
        """
        # Failures are retried on the next call. After a restart, ``collect`` deletes the rest.
        with suppress(ObjectStoreUnavailable):
            await self._delete_snapshots()
            await self._prune_packs()

    # --- Steps ----------------------------------------------------------------------------------

    async def _delete_snapshots(self) -> None:
        now = self.ports.clock.monotonic()
        due = [SetMember(partition, item) for at, partition, item in self._evicted if at <= now]
        if due:
            self._unpruned.update(member.partition for member in due)
            await self.ports.repository.delete_evicted(due)
            del self._evicted[: len(due)]

    async def _prune_packs(self) -> None:
        now = self.ports.clock.monotonic()
        if not self._unpruned or now < self._prune_at:
            return
        self._prune_at = now + SNAPSHOT_PRUNE_MS / 1000
        for partition in sorted(self._unpruned):
            await self.ports.repository.prune_packs(partition)
            self._unpruned.remove(partition)

    async def _store_one(
        self, item: HeldPartition, copies: SetCopies, pinned: frozenset[str]
    ) -> Retained:
        """Uploads and publishes one partition's tables, and returns the snapshot.

        Superseded snapshots are scheduled for deletion. For an unchanged partition, the previous
        snapshot is returned.
        """
        if item.partition not in copies.partitions:
            return self.latest[item.partition].retained[0]
        upload = await copies.upload(item.partition, self.ports.repository.upload)
        outcome = await self.ports.repository.publish(item.partition, upload, pinned)
        self.latest[item.partition] = outcome.latest
        self.ports.on_archived(item.partition, outcome.latest.archived_lsn)
        if not isinstance(outcome, Published):
            return self._accept_other(item, outcome.latest)
        due = self.ports.clock.monotonic() + SNAPSHOT_GRACE_MS / 1000
        self._evicted += [(due, item.partition, evicted) for evicted in outcome.evicted]
        return upload.snapshot

    def _accept_other(self, item: HeldPartition, latest: Latest) -> Retained:
        """Returns another node's snapshot after this node loses the race to publish.

        Raises:
            SnapshotForeign: This node is standalone, so no other node should be publishing.
            SnapshotsUnavailable: The other node's snapshot has a different LSN.
        """
        newest = latest.retained[0]
        if self.ports.is_single_node:
            raise SnapshotForeign(
                f"another process has published a snapshot of partition {item.partition} at "
                f"{newest.lsn}, but this node is at {item.lsn}: is a copy of the node running?"
            )
        if newest.lsn != item.lsn:
            raise SnapshotsUnavailable(
                f"a later leader of partition {item.partition} has published a snapshot at "
                f"{newest.lsn}, but this node is at {item.lsn}"
            )
        return newest


def _epoch_of(processor: Processor) -> int:
    return processor.store.applied_epoch
