"""Takeover: claims a partition, closes its open segment and opens the next one.

This is the only way to open a segment. A sequencer never resumes a segment (I-1), so a takeover
also follows every restart and every change of nodeset. It is safe for the process to die at any
step: the next takeover simply claims a later epoch.
"""

import asyncio
from collections.abc import Callable

import msgspec

from perdure.cluster.log.log_server import LogServer
from perdure.cluster.log.partition_register import decode_meta, partition_key
from perdure.cluster.log.replication_sender import ReplicationSender
from perdure.cluster.log.segment_recovery import Recoverer
from perdure.cluster.log.witness_search import WitnessSearch
from perdure.cluster.metadata.register_edits import edit_register
from perdure.cluster.metadata.register_store import MetadataStore, Versioned
from perdure.cluster.protocol import segment_chain, stale_chain
from perdure.cluster.protocol.log_messages import CloseSegment
from perdure.cluster.protocol.log_types import Member, SegmentParams, Writer
from perdure.cluster.protocol.node_names import names_of
from perdure.cluster.protocol.segment_chain import Claim, PartitionMeta, SegmentMeta, UnsafeClose
from perdure.cluster.protocol.segment_recovery import Recovered, RecoveryOverrides, Survivors, Wait
from perdure.core.errors import (
    HistoryForsaken,
    MetadataConflict,
    MetadataRegressed,
    StoreAheadOfLog,
)
from perdure.core.invariant import invariant
from perdure.core.limits import RECOVERY_RETRY_MS
from perdure.core.structured_logging import logger

log = logger("log")


class Takeover(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a takeover: the updated register and the newly opened segment."""

    meta: PartitionMeta
    opened: SegmentParams
    register: Versioned


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of a takeover. The defaults suit a single node."""

    # The first three fields form the new segment's quorum rule.
    nodeset: tuple[Member, ...]
    replication: int = 1
    zones: tuple[str, ...] = ()
    reason: str = "start"
    # Required to reach remote replicas.
    sender: ReplicationSender | None = None
    # Claim only if this is still the latest epoch. None claims unconditionally.
    seen_epoch: int | None = None
    # The cached register, which saves a read if it is still current. It must be None after a failed
    # takeover, whose claim may be in the register and would be mistaken for the new one.
    known: Versioned | None = None
    # Called with the new epoch once the claim is written. Raising aborts the takeover before
    # anything is sealed.
    on_claimed: Callable[[int], None] = msgspec.field(default=lambda epoch: None)
    # Called with the reason whenever recovery is blocked, and with None when it no longer is.
    on_waiting: Callable[[Wait | None], None] = msgspec.field(default=lambda wait: None)
    # Returns whether the old segment has lost too many disks to replicate its last records fully.
    # This is a callback because disks may be marked lost while the takeover waits.
    lacks_disks: Callable[[], bool] = msgspec.field(default=lambda: False)
    # Returns whether a disk is permanently lost.
    is_lost: Callable[[Member], bool] = msgspec.field(default=lambda member: False)
    # Closed segments that end at or below this LSN are dropped from the chain.
    trim_below: int = 0
    # The epoch of the last record that this node's tables have applied.
    applied_epoch: int | None = None


async def take_over(
    partition: int,
    metadata: MetadataStore,
    server: LogServer,
    me: Writer,
    durable_lsn: int,
    plan: Plan,
) -> Takeover:
    """Makes ``me`` the writer of a partition's log, closing its open segment and opening another.

    ``durable_lsn`` is the last record in the local tables. If too few of the old segment's replicas
    respond, this logs a warning and keeps waiting.

    Raises:
        MetadataConflict: Another process has claimed the partition.
        MetadataRegressed: The local replica has already seen the newly claimed epoch (I-19).
        StoreAheadOfLog: The log ends before ``durable_lsn``. No segment was opened (I-18).
        HistoryForsaken: The log was closed unsafely below ``durable_lsn``. No segment was opened.
        MetadataUnavailable: The metadata store is unreachable.
    """
    attempt = _ChainRegister(partition, metadata, server, plan)
    # Read this before claiming, or a competitor's later seal would look like regressed metadata.
    epoch_seen = server.replicas.epoch_seen(partition)
    own_claim = await attempt.claim(me, opens_at=durable_lsn + 1, above_epoch=epoch_seen)
    claimed = attempt.meta
    if own_claim.epoch <= epoch_seen:
        raise MetadataRegressed(
            f"the metadata assigned epoch {own_claim.epoch} to partition {partition}, but the log "
            f"has already seen epoch {epoch_seen}: restore the newest copy of the metadata/ folder"
        )
    plan.on_claimed(own_claim.epoch)
    if claimed.witnesses:
        claimed = await attempt.complete_chain(own_claim)
    if plan.applied_epoch is not None:
        check_history(partition, claimed, durable_lsn, plan.applied_epoch)
    last = segment_chain.open_segment(claimed)
    if last is not None and last.epoch == own_claim.epoch:
        last = None  # the claim has opened the first segment
    recovered = await attempt.recover(own_claim, last)
    base_lsn = last.base_lsn + recovered.tail if last is not None else claimed.trim_lsn
    # Check before extending, or the new segment would reuse LSNs that the tables have applied.
    if durable_lsn >= base_lsn:
        raise StoreAheadOfLog(
            f"partition {partition} has applied record {durable_lsn}, but its log ends before "
            f"{base_lsn}: a log file was lost or rolled back; restore a single node from a "
            "backup, or replace a node in a cluster"
        )
    register = await attempt.extend(own_claim, recovered)
    # The tail is final only now: until the compare-and-set, a competitor could choose another.
    attempt.publish(register.version, last)
    opened = attempt.meta.chain[-1].params(partition)
    log.debug(
        "log.segment.opened",
        partition=partition,
        segment=opened.index,
        base_lsn=opened.base_lsn,
        epoch=opened.epoch,
    )
    return Takeover(meta=attempt.meta, opened=opened, register=register)


def check_history(partition: int, meta: PartitionMeta, applied_lsn: int, epoch: int) -> None:
    """Raises ``HistoryForsaken`` if the local tables include a record that the log has discarded.

    This can happen when an operator forces a segment closed without a quorum (an *unsafe close*).
    ``applied_lsn`` and ``epoch`` identify the last record that the tables have applied.
    """
    if (close := segment_chain.close_that_cut_off(meta, applied_lsn, epoch)) is not None:
        raise HistoryForsaken(
            f"this node has applied record {applied_lsn} of partition {partition}, but {close.by} "
            f"closed its log unsafely before record {close.tail_lsn}. The tables contain records "
            "that no longer exist, so they will be replaced with a copy from another node"
        )


class _ChainRegister:
    """Reads and writes the partition's register during one takeover."""

    def __init__(
        self, partition: int, metadata: MetadataStore, server: LogServer, plan: Plan
    ) -> None:
        self._partition = partition
        self._key = partition_key(partition)
        self._metadata = metadata
        self._server = server
        self._plan = plan
        self._found: Versioned | None = None
        self.meta = decode_meta(plan.known)
        if self.meta.epoch == plan.seen_epoch:
            self._found = plan.known
        self._unsafe: UnsafeClose | None = None  # the authorization for the old segment, if any
        self._sightings: list[stale_chain.WitnessedSegment] = []
        self._lost_witnesses: list[Member] = []

    async def claim(self, writer: Writer, opens_at: int, above_epoch: int) -> Claim:
        """Increments the partition's leader epoch, and records ``writer`` as the next leader.

        Returns the stored claim. A log without segments has nothing to recover, so the same write
        also opens its first segment, unless the checks in ``take_over`` would then fail.

        Args:
            opens_at: The lowest LSN at which the segment may start.
            above_epoch: The highest epoch that the local replica has seen.
        """
        plan, seen, reason = self._plan, self._plan.seen_epoch, self._plan.reason
        has_written = False

        def claim(known: PartitionMeta | None) -> PartitionMeta | None:
            nonlocal seen, has_written
            meta = known or segment_chain.empty()
            seen = meta.epoch if seen is None else seen
            if has_written and meta.claim == Claim(writer, seen + 1, reason):
                return None  # An earlier write with an unknown outcome did take effect.
            # The decision to claim was based on ``seen``. Retrying on top of a later epoch could
            # depose the leader that has just filled the vacancy.
            if meta.epoch != seen:
                raise MetadataConflict(f"{self._key} has epoch {meta.epoch} instead of {seen}")
            has_written = True
            claimed = segment_chain.claim(meta, writer, reason)
            has_records = meta.chain or meta.witnesses
            if has_records or meta.trim_lsn < opens_at or claimed.epoch <= above_epoch:
                return claimed
            assert claimed.claim is not None
            return segment_chain.extend(
                claimed, claimed.claim, 0, plan.nodeset, plan.replication, zones=plan.zones
            )

        await self._edit(claim)
        assert self.meta.claim is not None
        return self.meta.claim

    async def complete_chain(self, own_claim: Claim) -> PartitionMeta:
        """Adds missing segments to a chain that was restored from outdated metadata.

        The segments are found on the disks that the register lists as witnesses. This waits until
        every witness has responded or is marked lost. If any are lost, the subsequent recovery
        blocks until an operator permits an unsafe close.
        """
        plan = self._plan
        transport = plan.sender.transport if plan.sender is not None else None
        search = WitnessSearch(self._server, transport, own_claim.epoch)
        try:
            while True:
                lost = self._lost_witnesses = list(filter(plan.is_lost, self.meta.witnesses))
                witnesses = [member for member in self.meta.witnesses if member not in lost]
                self._sightings, silent = await search.list_segments(self._partition, witnesses)
                # A quorum isn't enough: any one witness may have the only trace of a segment.
                if not silent:
                    break
                plan.on_waiting(Wait("seal_quorum", silent))
                await asyncio.sleep(RECOVERY_RETRY_MS / 1000)
                await self._check_claim(own_claim)
        finally:
            plan.on_waiting(None)
        missing = stale_chain.missing_segments(self.meta, self._sightings)
        searched = {each.ref: await search.find_base_lsn(each) for each in missing}
        base_lsns = {ref: lsn for ref, lsn in searched.items() if lsn is not None}

        def complete(known: PartitionMeta | None) -> PartitionMeta | None:
            assert known is not None
            if known.claim != own_claim:
                raise self._overtaken(known)
            completed = stale_chain.complete(known, self._sightings, base_lsns, lost)
            return completed if completed != known else None

        await self._edit(complete)
        if missing:
            indices = [each.ref.segment for each in missing]
            log.warning("log.chain.completed", partition=self._partition, segments=indices)
        return self.meta

    async def recover(self, own_claim: Claim, last: SegmentMeta | None) -> Recovered:
        """Returns where the previous leader's segment ``last`` ends, running recovery if needed."""
        if last is None:
            return Recovered(0)
        tail = stale_chain.known_tail(last, self._sightings)
        if tail is not None and not self._lost_witnesses:
            return Recovered(tail)
        params, plan = last.params(self._partition), self._plan
        recoverer = Recoverer(params, own_claim.epoch, self._server, plan.sender, plan.on_waiting)
        return await recoverer.run(lambda: self._check_claim(own_claim), self._permissions())

    async def extend(self, own_claim: Claim, recovered: Recovered) -> Versioned:
        """Closes the old segment and opens the new one, if the claim is still valid.

        The same write drops previously closed segments that end at or below ``trim_below``.
        """
        plan = self._plan

        def extend(known: PartitionMeta | None) -> PartitionMeta | None:
            assert known is not None
            opened = segment_chain.open_segment(known)
            if known.claim == own_claim and opened and opened.epoch == own_claim.epoch:
                return None  # An earlier write with an unknown outcome did take effect.
            extended = segment_chain.extend(
                segment_chain.trim_prefix(known, plan.trim_below),
                own_claim,
                recovered.tail,
                plan.nodeset,
                plan.replication,
                recovered.is_under_replicated,
                plan.zones,
            )
            if extended is None:
                raise self._overtaken(known)
            if known.witnesses:
                extended = stale_chain.finish(extended, self._sightings, self._lost_witnesses)
            if self._unsafe is None:
                return extended
            close = self._unsafe
            if known.witnesses:  # The close also discards later segments that only lost disks had.
                close = msgspec.structs.replace(
                    close, epoch=own_claim.epoch - 1, kept_epoch=close.epoch
                )
            return segment_chain.record_unsafe_close(extended, close, recovered.holes_below)

        register = await self._edit(extend)
        if self._unsafe is not None:
            done = self.meta.unsafe[-1]
            log.error(
                "log.segment.closed_unsafely",
                partition=self._partition,
                segment=done.segment,
                tail_lsn=done.tail_lsn,
                begins_lsn=done.begins_lsn,
                nodes=[member.node for member in done.counted],
                node_names=names_of(member.node for member in done.counted),
                by=done.by,
            )
        return register

    def publish(self, version: int, closed: SegmentMeta | None) -> None:
        """Passes the new chain to the local log server, and announces where ``closed`` ends.

        The message to the segment's replicas isn't retried. A replica that misses it learns the
        segment's end from a later read request.
        """
        meta = self.meta
        self._server.on_chain(self._partition, meta, version)
        if closed is None or self._plan.sender is None:
            return
        for segment in meta.chain:
            if segment.index == closed.index and segment.tail_lsn is not None:
                tail = segment.tail_lsn - segment.base_lsn
                is_unsafe = segment_chain.unsafe_close_of(meta, segment.index) is not None
                closing = CloseSegment(self._partition, segment.index, tail, version, is_unsafe)
                self._plan.sender.broadcast(segment.nodeset, closing)

    async def _check_claim(self, own_claim: Claim) -> RecoveryOverrides:
        """Rereads the register, and returns the current recovery overrides.

        Raises ``MetadataConflict`` if ``own_claim`` has been superseded.
        """
        register = await self._metadata.get(self._key)
        self._remember(register, decode_meta(register))
        if self.meta.claim != own_claim:
            raise self._overtaken(self.meta)
        return self._permissions()

    def _permissions(self) -> RecoveryOverrides:
        return RecoveryOverrides(self._plan.lacks_disks(), self._find_survivors())

    def _find_survivors(self) -> Survivors | None:
        """Returns the old segment's surviving replicas if an unsafe close is allowed, or None.

        This also saves the operator's authorization, which ``extend`` records in the register.
        """
        opened, allowed = segment_chain.open_segment(self.meta), self.meta.allowed
        if opened is None or allowed is None or allowed.segment != opened.index:
            return None
        self._unsafe = allowed
        return Survivors(allowed.counted, max(allowed.tail_lsn - opened.base_lsn, 0))

    async def _edit(
        self, change: Callable[[PartitionMeta | None], PartitionMeta | None]
    ) -> Versioned:
        edited = await edit_register(self._metadata, self._key, PartitionMeta, change, self._found)
        assert edited is not None
        self._remember(edited.register, edited.value)
        return edited.register

    def _remember(self, register: Versioned | None, meta: PartitionMeta) -> None:
        known = self._found
        is_newer = known is None or (register is not None and register.version >= known.version)
        invariant(is_newer, "versions don't go back (I-19)", key=self._key)
        self._found, self.meta = register, meta

    def _overtaken(self, meta: PartitionMeta) -> MetadataConflict:
        return MetadataConflict(f"another process has claimed {self._key}: {meta.claim}")
