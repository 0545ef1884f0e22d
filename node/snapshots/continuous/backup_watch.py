"""Tracks, on every node of a cluster, how much of its work a restore would recover.

The writer announces what it has saved. Each node compares that with what it knows has happened, so
the lag keeps growing even if there is no writer.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from perdure.cluster.control.control_plane import ControlPlane
from perdure.cluster.metadata.register_store import Registers, Versioned
from perdure.cluster.protocol.failure_detector import Role
from perdure.core.clock import Clock
from perdure.core.errors import PerdureError
from perdure.node.partition.processor import Processor
from perdure.node.snapshots.backup_position import (
    BackupLag,
    Position,
    count_unsafe_closes,
    covers,
    last_change,
)
from perdure.node.snapshots.continuous.marks import APPLIED_REQUEST_MS, read_applied
from perdure.node.snapshots.continuous.writer_claim import decode_claim
from perdure.node.snapshots.formats.saved_registers import WRITER_KEY, count_changes, is_change
from perdure.node.snapshots.sets.messages import BackupNotice, BackupWanted

# How often the writer repeats its notice, and every node samples its lag.
BACKUP_NOTICE_MS = 1_000
# After this long without a notice, the cluster is assumed to have no writer.
BACKUP_SILENCE_MS = 5_000
# Notifications of changed registers may be lost, so they are also read at this interval.
BACKUP_REGISTERS_READ_MS = 60_000


class BackupWatch:
    """One node's view of the cluster's continuous backup."""

    def __init__(
        self,
        plane: ControlPlane,
        registers: Registers,
        processors: Sequence[Processor],
        clock: Clock,
    ) -> None:
        # What a restore would recover, or None if that is unknown.
        self.saved: Position | None = None
        # The highest number of a ``WriterClaim`` that this node has heard of.
        self.claim_number = 0
        # See ``WriterClaim.foreign_set``.
        self.foreign_set = ""
        self._plane = plane
        self._registers = registers
        self._processors = processors
        self._clock = clock
        self._lag = BackupLag(clock.monotonic())
        self._notice: BackupNotice | None = None
        self._noticed_at = self._read_at = clock.monotonic()
        self._noticed = asyncio.Event()
        self._register_changes = 0
        self._hints, self._hints_read = 1, 0  # notifications of changed registers
        self._unwatch = registers.watch("", self._on_hint)
        plane.transport.serve(BackupNotice, lambda _peer, notice, _respond: self._on_notice(notice))

    @property
    def notice(self) -> BackupNotice | None:
        """The current writer's last notice, or None if there seems to be no writer."""
        notice, silent_ms = self._notice, (self._clock.monotonic() - self._noticed_at) * 1000
        is_current = notice is not None and notice.claim_number == self.claim_number
        return notice if is_current and silent_ms < BACKUP_SILENCE_MS else None

    @property
    def unsafe_closes(self) -> int:
        return count_unsafe_closes(self._plane.membership.partitions.values())

    def position(self, reported: Iterable[tuple[int, int]] = ()) -> Position:
        """Returns the position of the last known changes. ``reported`` adds leaders' LSNs."""
        lsns, metas = [*map(self._known_lsn, self._processors)], self._plane.membership.partitions
        for partition, lsn in reported:
            lsns[partition] = max(lsns[partition], lsn)
        changes = (last_change(metas[p], lsn) if p in metas else lsn for p, lsn in enumerate(lsns))
        return Position(self.unsafe_closes, self._register_changes, tuple(changes))

    def is_restorable(self, partition: int, lsn: int) -> bool:
        """Returns whether a restore would recover a partition's changes up to ``lsn``."""
        if self.saved is None or self.saved.unsafe_closes != self.unsafe_closes:
            return False
        meta = self._plane.membership.partitions[partition]
        return last_change(meta, lsn) <= self.saved.lsns[partition]

    def lag_ms(self) -> int:
        """Returns the age of the oldest change that a restore would lose, or 0 if there is none."""
        lag_ms = self._lag.measure(self.saved, self._clock.monotonic())
        is_complete = self._hints == self._hints_read and covers(self.saved, self.position())
        return 0 if is_complete else max(1, lag_ms)

    def reset_lag(self) -> None:
        """Counts the lag from now on, because the backup hasn't started yet."""
        self._lag = BackupLag(self._clock.monotonic())

    def close(self) -> None:
        self._unwatch()

    async def observe(self) -> None:
        """Looks for changes. Call this every ``BACKUP_NOTICE_MS``."""
        now = self._clock.monotonic()
        is_old = (now - self._read_at) * 1000 >= BACKUP_REGISTERS_READ_MS
        if is_old or self._hints != self._hints_read:
            await self._try_reading_registers()
        self._lag.sample(self.position(), now)
        self._lag.measure(self.saved, now)

    async def read_registers(self) -> dict[str, Versioned]:
        """Returns all registers, and takes note of their changes."""
        hints = self._hints
        registers = await self._registers.scan("")
        self._hints_read, self._read_at = max(self._hints_read, hints), self._clock.monotonic()
        self._register_changes = max(self._register_changes, count_changes(registers))
        claim = decode_claim(registers.get(WRITER_KEY))
        self.claim_number, self.foreign_set = (
            max(self.claim_number, claim.number),
            claim.foreign_set,
        )
        return registers

    def broadcast(self, message: BackupNotice | BackupWanted) -> None:
        """Sends a message to all connected nodes, including this one and any that are leaving."""
        transport = self._plane.transport
        for node in self._plane.membership.nodes:
            if node == transport.me.node or transport.session(node) is not None:
                transport.send(node, message)

    async def ask_position(self) -> Position:
        """Returns a current position. Without a quorum, this node's own knowledge has to do."""
        asking = read_applied(self._plane.transport, self._plane.membership.members())
        reported, _ = await asyncio.gather(asking, self._try_reading_registers())
        return self.position(reported)

    async def wait_for(self, target: Position, is_failing: Callable[[], bool]) -> bool:
        """Asks the writer for increments until it has saved ``target``, or ``is_failing``."""
        while not (covers(self.saved, target) or is_failing()):
            self.broadcast(BackupWanted())
            with suppress(TimeoutError):
                async with asyncio.timeout(BACKUP_NOTICE_MS / 1000):
                    while not covers(self.saved, target):
                        self._noticed.clear()
                        await self._noticed.wait()
        return covers(self.saved, target)

    async def _try_reading_registers(self) -> None:
        with suppress(PerdureError, TimeoutError):  # A metadata outage has its own alert.
            async with asyncio.timeout(APPLIED_REQUEST_MS / 1000):
                await self.read_registers()

    def _known_lsn(self, processor: Processor) -> int:
        meta = self._plane.membership.partitions.get(processor.partition)
        if meta is None or not meta.chain:
            return 0
        segment, store = meta.chain[-1], processor.store
        lsns = [segment.base_lsn - 1]
        # An LSN from another epoch may be an unknown announcement, or part of a lost history.
        if store.applied_epoch == segment.epoch:
            lsns.append(store.applied_lsn)
        report = self._plane.detector.replica_report(segment.writer, processor.partition)
        if report is not None and (report.role, report.epoch) == (Role.LEADER, segment.epoch):
            lsns.append(report.applied_lsn)
        return max(lsns)

    def _on_hint(self, key: str) -> None:
        self._hints += key == WRITER_KEY or is_change(key)

    def _on_notice(self, notice: BackupNotice) -> None:
        if notice.claim_number >= self.claim_number:
            self.claim_number, self.saved = notice.claim_number, notice.saved
            self._notice, self._noticed_at = notice, self._clock.monotonic()
            self._noticed.set()
