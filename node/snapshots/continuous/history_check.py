"""Keeps a cluster that runs on old copies of its disks away from its newer backup.

Such a cluster has the original's fingerprint, and reuses its LSNs for other records. Every node
therefore compares the end of the backup with the log's segments before it relies on the
destination. See "Copies of a cluster's disks" in DESIGN.md.
"""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import Enum

import msgspec

from perdure.cluster.log.partition_register import decode_meta, partition_key
from perdure.cluster.metadata.register_store import Registers, Versioned
from perdure.cluster.protocol.log_types import Writer
from perdure.cluster.protocol.segment_chain import segment_at
from perdure.core.errors import (
    ObjectStoreRefused,
    SnapshotDamaged,
    SnapshotForeign,
    SnapshotsUnavailable,
)
from perdure.node.snapshots.backup_position import count_unsafe_closes
from perdure.node.snapshots.continuous.writer_claim import (
    TRIMMED,
    decode_claim,
    leader_of,
    record_refusal,
)
from perdure.node.snapshots.destination.generations import OwnGeneration
from perdure.node.snapshots.formats.log_tail import Tail
from perdure.node.snapshots.formats.saved_registers import WRITER_KEY
from perdure.node.snapshots.formats.snapshot_files import list_sets
from perdure.node.snapshots.sets.cluster_snapshot import (
    SNAPSHOT_LEADER_RETRY_MS,
    SNAPSHOT_LEADER_WAIT_MS,
)
from perdure.node.snapshots.sets.repository import SnapshotRepository
from perdure.storage.object_store import ObjectStore

_REFUSAL = (
    "the destination holds work that this cluster lacks, so the cluster is running on older copies "
    "of its disks, and makes no backups. To continue from the backup, stop all nodes, move their "
    "data directories away and restore. To keep this data instead, give every node a new "
    "snapshots.destination"
)


class BackupEnd(msgspec.Struct, frozen=True, kw_only=True):
    """The newest set, and the point that its increments reach."""

    set_name: str
    set_ms: int
    lsns: tuple[int, ...]
    # See ``Increment.leaders``.
    leaders: tuple[tuple[int, int], ...]
    # The number that precedes the set's generation.
    unsafe_closes: int


class Verdict(Enum):
    OWN = "own"  # as far as anything shows
    FOREIGN = "foreign"
    # The end of a log isn't known yet.
    PENDING = "pending"
    # A recovery has yet to repair the metadata, or to start its generation.
    RECOVERING = "recovering"


def judge(
    end: BackupEnd, registers: Mapping[str, Versioned], has_run: Callable[[Writer], bool]
) -> Verdict:
    """Compares the backup with registers that were read after it.

    ``has_run`` returns whether a process is known to have run in this cluster, not its original.
    """
    metas = [decode_meta(registers.get(partition_key(each))) for each in range(len(end.lsns))]
    if count_unsafe_closes(metas) != end.unsafe_closes or any(meta.witnesses for meta in metas):
        return Verdict.RECOVERING
    verdict = Verdict.OWN
    was_refused = decode_claim(registers.get(WRITER_KEY)).foreign_set == end.set_name
    for meta, lsn, stored in zip(metas, end.lsns, end.leaders, strict=True):
        if not meta.chain:
            verdict = Verdict.PENDING  # These disks predate the partition's first leader.
        elif (segment := segment_at(meta, lsn)) is None or stored == TRIMMED:
            if was_refused:  # The proof has been trimmed since.
                return Verdict.FOREIGN
        elif leader_of(segment) != stored:
            return Verdict.FOREIGN
        elif segment.tail_lsn is None and not has_run(segment.writer):
            verdict = Verdict.PENDING  # The original may have continued this segment.
    return verdict


class HistoryCheck:
    """One node's knowledge of whether the destination holds this cluster's history.

    The methods raise ``SnapshotForeign`` if it doesn't, and the store then rejects all writes. They
    raise another ``PerdureError`` if the store or the metadata is unavailable.
    """

    def __init__(
        self, store: OwnGeneration, repository: SnapshotRepository, metadata: Registers
    ) -> None:
        # False while the node must not trim its logs, or add or delete snapshots.
        self.has_passed = False
        # See ``judge``. Replace this once the node has joined its cluster.
        self.has_run: Callable[[Writer], bool] = lambda _: False
        self._store = store
        self._repository = repository
        self._metadata = metadata
        self._undecided: BackupEnd | None = None
        self._noted_refusal = ""

    def note_refusal(self, set_name: str) -> None:
        """Makes this node check again if any node has newly found the backup to be foreign."""
        if set_name != self._noted_refusal:
            self._noted_refusal, self.has_passed, self._undecided = set_name, False, None

    async def run(self, *, is_repeated: bool = False) -> None:
        """Updates ``has_passed``. Repeating an undecided check doesn't read the store again."""
        end = self._undecided if is_repeated else None
        self._undecided, end = None, end or await self._repository.call(self._read_end)
        if end is None or await self._judge(end, await self._metadata.scan("")) is Verdict.OWN:
            self.has_passed, self._store.guard = True, None
        elif not self.has_passed:
            self._undecided = end

    async def require(self) -> None:
        """Like ``run``, but waits briefly for the check to pass, and raises if it doesn't."""
        await self.run()
        for _ in range(SNAPSHOT_LEADER_WAIT_MS // SNAPSHOT_LEADER_RETRY_MS):
            if self.has_passed:
                return
            await asyncio.sleep(SNAPSHOT_LEADER_RETRY_MS / 1000)
            await self.run(is_repeated=True)
        if not self.has_passed:
            raise SnapshotsUnavailable(
                "a snapshot needs the leaders of all partitions, and one is still unavailable "
                f"after {SNAPSHOT_LEADER_WAIT_MS // 1000} s. See `perdure cluster status`"
            )

    async def allow_seeding(self) -> None:
        """Raises unless a replica may use the snapshots.

        This can't wait for leaders, because a partition may need a snapshot to get one.
        """
        if self.has_passed or (end := await self._repository.call(self._read_end)) is None:
            return
        registers = await self._metadata.scan("")
        claim = decode_claim(registers.get(WRITER_KEY))
        # A set is claimed before its cut, so only its record or a later claim vouches for it.
        is_recorded = claim.last_set is not None and claim.last_set.name == end.set_name
        is_cut_here = is_recorded or end.set_ms < claim.set_ms
        if await self._judge(end, registers) is Verdict.PENDING and not is_cut_here:
            raise SnapshotsUnavailable("the newest set may hold work that this cluster lacks")

    async def _judge(self, end: BackupEnd, registers: Mapping[str, Versioned]) -> Verdict:
        if (verdict := judge(end, registers, self.has_run)) is Verdict.FOREIGN:
            self.has_passed, self._store.guard = False, _refuse
            await record_refusal(self._metadata, registers.get(WRITER_KEY), end.set_name)
            raise SnapshotForeign(_REFUSAL)
        return verdict

    def _read_end(self, store: ObjectStore) -> BackupEnd | None:
        """Returns None if there is no set, or it comes from 0.13.0, a single node or a split."""
        newest = next(list_sets(store, self._repository.owner.fingerprint), None)
        if newest is None or len(newest.leaders) != len(newest.members):
            return None
        tail = Tail(store, newest, downloads_max=1)
        with suppress(SnapshotDamaged, ObjectStoreRefused):  # A new set repairs either.
            tail.skip_to_end()
        last = tail.last
        return BackupEnd(
            set_name=newest.name,
            set_ms=newest.created_ms,
            lsns=last.lsns if last else tuple(each.snapshot.lsn for each in newest.members),
            leaders=(last or newest).leaders,
            unsafe_closes=self._store.find().unsafe_closes,
        )


def _refuse(_: ObjectStore) -> None:
    raise SnapshotForeign(_REFUSAL)
