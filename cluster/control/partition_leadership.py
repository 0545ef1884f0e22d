"""Runs this node's partition replicas as leaders or followers.

Each partition has a ``LeadershipCore`` that makes the decisions, and this module carries them out.
"""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Protocol, assert_never

import msgspec
from msgspec.structs import replace

from perdure.cluster.protocol.failure_detector import FailureDetector, ReplicaReport, Report
from perdure.cluster.protocol.leadership import (
    Abandon,
    Announce,
    Bootstrap,
    Drain,
    Effect,
    Follow,
    HandOver,
    Lead,
    LeadershipCore,
    Nominated,
    Offer,
    Offered,
    Pause,
    ReplicaState,
    Retire,
    StepDown,
    TakeOver,
)
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import Nodes
from perdure.cluster.protocol.message_codec import Message, Peer
from perdure.cluster.protocol.segment_chain import PartitionMeta
from perdure.cluster.protocol.table_digests import Digest, Hashing
from perdure.cluster.transport.interface import Respond, Transport
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import (
    HistoryForsaken,
    MetadataConflict,
    MetadataRegressed,
    PartitionUnavailable,
    PerdureError,
    StoreAheadOfLog,
)
from perdure.core.structured_logging import logger
from perdure.core.task_set import cancel_and_wait
from perdure.core.task_supervisor import Supervisor

log = logger("leadership")

_DRAW_BITS = 30


class ReplicaPositions(msgspec.Struct, frozen=True):
    """A replica's progress through the log."""

    applied_lsn: int
    durable_lsn: int
    # How long proposals have been waiting without any commit.
    stalled_ms: int = 0
    digest: Digest = Digest()
    applied_epoch: int = 0
    tables_generation: int = 0
    hashing: Hashing = Hashing()
    # True if a replica of the segment that this node writes has been sealed.
    is_partly_sealed: bool = False


class Replica(Protocol):
    """The interface through which ``PartitionLeaderships`` controls a local replica."""

    def bootstrap(self) -> None:
        """Fetches or creates the tables, then calls ``PartitionLeaderships.on_bootstrapped``."""
        ...

    def follow(self) -> None:
        """Starts reading the log and applying its records."""
        ...

    def retire(self) -> None:
        """Stops the replica permanently, because the partition is no longer assigned to this node.

        The replica makes no further callbacks.
        """
        ...

    async def take_over(
        self, seen_epoch: int, reason: str, on_claimed: Callable[[int], None]
    ) -> int:
        """Claims the partition and takes over its log. Returns the new segment's epoch.

        ``on_claimed(epoch)`` is called once the claim is written, and may raise to abort the
        takeover. This coroutine is cancelled if the takeover becomes obsolete.

        Raises:
            StoreAheadOfLog, HistoryForsaken: The replica's tables are unusable.
            MetadataRegressed: The metadata was rolled back, so the process must exit.
            PerdureError: Another node won, or a takeover isn't currently possible.
        """
        ...

    def announce(self, epoch: int) -> None:
        """Appends the record that announces this node as the leader of ``epoch``.

        The replica calls ``PartitionLeaderships.on_announced`` once it has applied the record.
        """
        ...

    def lead(self, epoch: int) -> None:
        """Starts the work that only a leader does.

        This includes firing timers, running attempts, and sending outbox messages and responses.
        """
        ...

    def pause(self, is_paused: bool) -> None:
        """Pauses or resumes the dispatch of new invocation attempts."""
        ...

    async def drain(self) -> None:
        """Prepares to hand over leadership by finishing the writes that are in progress.

        It rejects new proposals, waits for pending ones to be applied, and seals the log segment.

        Raises:
            PerdureError: Draining failed. The node steps down regardless.
        """
        ...

    def step_down(self, epoch: int, reason: str) -> None:
        """Reverts to being a follower. Pending proposals complete with an unknown outcome."""
        ...

    def positions(self) -> ReplicaPositions:
        """Returns the replica's progress, including its applied and durable LSNs."""
        ...


class _Slot(msgspec.Struct):
    core: LeadershipCore
    replica: Replica
    task: asyncio.Task[None] | None = None


class PartitionLeaderships:
    """Manages this node's partition replicas, switching each between leader and follower."""

    def __init__(
        self,
        detector: FailureDetector,
        nodes: Nodes,
        transport: Transport,
        clock: Clock,
        entropy: Entropy,
        supervisor: Supervisor,
        open_replica: Callable[[int], Replica],
    ) -> None:
        self._detector = detector
        self._nodes = nodes
        self._transport = transport
        self._clock = clock
        self._entropy = entropy
        self._supervisor = supervisor
        self._open_replica = open_replica
        self._slots: dict[int, _Slot] = {}
        self._is_settled = asyncio.Event()
        self.claims_lost = 0  # takeovers that another node won
        transport.serve(Nominated, self._on_message)
        transport.serve(HandOver, self._on_message)
        transport.serve(Offered, self._on_message)

    # --- Events -----------------------------------------------------------------------------------

    def on_partition(self, partition: int, meta: PartitionMeta) -> None:
        """Handles a change to a partition's register, opening a local replica if needed."""
        slot = self._slots.get(partition)
        if slot is None:
            sets = meta.replicas
            if self._detector.me.node not in sets.all_nodes:
                return
            core = LeadershipCore(partition, self._detector.me, self._detector, self._nodes)
            slot = self._slots[partition] = _Slot(core, self._open_replica(partition))
        self._perform(slot, slot.core.on_register(self._now(), meta))

    def on_bootstrapped(self, partition: int) -> None:
        """Called when the partition's local replica has fetched or created its tables."""
        self._notify(partition, LeadershipCore.on_bootstrapped)

    def on_announced(self, partition: int, epoch: int) -> None:
        """Called when the replica has applied the record that announces this node as leader."""
        self._notify(partition, lambda core: core.on_announced(epoch))

    def on_log_stopped(self, partition: int, reason: str) -> None:
        """Called when this leader's log segment stops accepting records."""
        self._notify(partition, lambda core: core.on_log_stopped(reason))

    def on_broken(self, partition: int, reason: str) -> None:
        """Marks the local replica as unusable, and gives up any leadership or takeover."""
        if (slot := self._slots.get(partition)) is not None:
            log.error("leadership.replica.broken", partition=partition, reason=reason)
            self._perform(slot, slot.core.on_broken(reason))

    def on_repaired(self, partition: int) -> None:
        """Called when a broken replica has cleared its tables and is ready to bootstrap again."""
        self._notify(partition, LeadershipCore.on_repaired)

    def on_gap(self, partition: int) -> None:
        """Called when a replica needs new tables because the log was trimmed past its position."""
        self._notify(partition, LeadershipCore.on_gap)

    def _on_message(self, peer: Peer, message: Message, respond: Respond) -> None:
        """Dispatches a message from a controller or an outgoing leader."""
        match message:
            case Nominated(partition, epoch):
                self._notify(partition, lambda core: core.on_nominated(self._now(), epoch))
            case HandOver(partition, to, epoch) if self._can_offer_to(to):
                self._notify(partition, lambda core: core.on_hand_over(self._now(), to, epoch))
            case Offered(partition, epoch):
                self._notify(partition, lambda core: core.on_offer(epoch))
            case _:
                pass

    def tick(self, own: Report) -> None:
        """Runs each partition's periodic leadership checks, and updates the gossiped status.

        Call this on every tick of the failure detector. ``own`` is this node's status report, to
        which the state of its replicas and the current time are added.
        """
        now = self._now()
        for slot in [*self._slots.values()]:
            positions = slot.replica.positions()
            slot.core.on_progress(positions.stalled_ms, is_partly_sealed=positions.is_partly_sealed)
            draw = self._entropy.bits(_DRAW_BITS) / (1 << _DRAW_BITS)
            self._perform(slot, slot.core.tick(now, draw))
        self._report(own)

    # --- State ------------------------------------------------------------------------------------

    def state(self, partition: int) -> ReplicaState:
        """Returns the state of a partition's local replica, or ``IDLE`` if there isn't one."""
        core = self.core(partition)
        return core.state if core is not None else ReplicaState.IDLE

    def led(self) -> list[tuple[int, int]]:
        """Returns ``(partition, epoch)`` for each partition that this node leads."""
        return [
            (partition, slot.core.epoch)
            for partition, slot in sorted(self._slots.items())
            if slot.core.state is ReplicaState.LEADER
        ]

    def core(self, partition: int) -> LeadershipCore | None:
        """Returns the local replica's leadership state machine, or None if there is no replica."""
        slot = self._slots.get(partition)
        return slot.core if slot is not None else None

    async def hand_over_all(self, successor: Callable[[int], NodeId | None]) -> None:
        """Hands over each partition that this node leads to the node chosen by ``successor``.

        If a partition has no successor, this node simply steps down. The handovers run
        concurrently, for at most ``HAND_OVER_MS``.
        """
        for partition, epoch in self.led():
            slot = self._slots[partition]
            to = successor(partition)
            if to is None or not self._can_offer_to(to):
                self._perform(slot, slot.core.on_log_stopped("this node is stopping"))
            else:
                self._perform(slot, slot.core.on_hand_over(self._now(), to, epoch))
        while any(slot.core.state is ReplicaState.DRAINING for slot in self._slots.values()):
            self._is_settled.clear()
            await self._is_settled.wait()

    async def aclose(self) -> None:
        """Cancels any takeovers and handovers in progress."""
        tasks = [slot.task for slot in self._slots.values() if slot.task is not None]
        await cancel_and_wait(*tasks)

    # --- Effects ----------------------------------------------------------------------------------

    def _can_offer_to(self, node: NodeId) -> bool:
        """Returns whether an offer can reach a node, which may be alive behind a broken link."""
        return node == self._detector.me.node or self._transport.session(node) is not None

    def _now(self) -> int:
        return round(self._clock.monotonic() * 1000)

    def _report(self, own: Report) -> None:
        sent = self._detector.report_of(self._detector.me.node)
        replicas = tuple(_report_of(slot) for _, slot in sorted(self._slots.items()))
        report = replace(own, replicas=replicas, clock_ms=self._clock.now_ms())
        self._detector.set_report(report)
        if list(map(_news, replicas)) != list(map(_news, sent.replicas)):
            self._detector.send_report_soon()

    def _notify(self, partition: int, event: Callable[[LeadershipCore], list[Effect]]) -> None:
        """Passes an event to a partition's ``LeadershipCore``, if any, and performs the effects."""
        if (slot := self._slots.get(partition)) is not None:
            self._perform(slot, event(slot.core))

    def _perform(self, slot: _Slot, effects: list[Effect]) -> None:
        for effect in effects:
            self._perform_one(slot, effect)
        if effects:
            self._is_settled.set()

    def _perform_one(self, slot: _Slot, effect: Effect) -> None:
        replica, partition = slot.replica, slot.core.partition
        match effect:
            case Bootstrap():
                replica.bootstrap()
            case Follow():
                replica.follow()
            case Retire():
                replica.retire()
                # If this node becomes a replica again, it starts with fresh state.
                self._slots.pop(partition, None)
            case TakeOver(seen_epoch, reason):
                log.info("leadership.claiming", partition=partition, reason=reason)
                self._start_task(slot, self._take_over(slot, seen_epoch, reason))
            case Abandon():
                self._cancel_task(slot)
            case Announce(epoch):
                replica.announce(epoch)
            case Lead(epoch):
                log.info("leadership.started", partition=partition, epoch=epoch)
                replica.lead(epoch)
            case Pause(is_paused):
                replica.pause(is_paused)
            case Drain():
                self._start_task(slot, self._drain(slot))
            case Offer(to, epoch):
                self._transport.send(to, Offered(partition, epoch))
            case StepDown(epoch, reason):
                log.info("leadership.ended", partition=partition, epoch=epoch, reason=reason)
                self._cancel_task(slot)
                replica.step_down(epoch, reason)
            case _:
                assert_never(effect)

    def _start_task(self, slot: _Slot, work: Coroutine[None, None, None]) -> None:
        self._cancel_task(slot)
        task = self._supervisor.start(f"leadership.{slot.core.partition}", work)
        slot.task = task
        task.add_done_callback(partial(self._clear_task, slot))

    @staticmethod
    def _clear_task(slot: _Slot, task: asyncio.Task[None]) -> None:
        if slot.task is task:
            slot.task = None

    @staticmethod
    def _cancel_task(slot: _Slot) -> None:
        task, slot.task = slot.task, None
        if task is not None and task is not asyncio.current_task():
            task.cancel()

    async def _take_over(self, slot: _Slot, seen_epoch: int, reason: str) -> None:
        def on_claimed(epoch: int) -> None:
            self._perform(slot, slot.core.on_claimed(epoch))
            if (objection := slot.core.check_claim(self._now())) is not None:
                raise PartitionUnavailable(f"abandoned the claim to epoch {epoch}: {objection}")

        try:
            epoch = await slot.replica.take_over(seen_epoch, reason, on_claimed)
        except (HistoryForsaken, StoreAheadOfLog) as failure:
            self.on_broken(slot.core.partition, str(failure))
        except MetadataRegressed:
            raise  # Nothing is safe after a metadata rollback, so stop the node (I-19).
        except PerdureError as failure:
            self.claims_lost += isinstance(failure, MetadataConflict)
            log.info("leadership.claim.failed", partition=slot.core.partition, failure=str(failure))
            draw = self._entropy.bits(_DRAW_BITS) / (1 << _DRAW_BITS)
            self._perform(slot, slot.core.on_takeover_failed(self._now(), draw))
        else:
            self._perform(slot, slot.core.on_opened(epoch))

    async def _drain(self, slot: _Slot) -> None:
        try:
            await slot.replica.drain()
        except PerdureError as failure:
            self._perform(slot, slot.core.on_log_stopped(str(failure)))
        else:
            self._perform(slot, slot.core.on_drained(self._now()))


def _news(report: ReplicaReport) -> tuple[int, ...]:
    """Returns the fields whose changes should be gossiped immediately."""
    return report.partition, report.role, report.epoch, report.digest_lsn


def _report_of(slot: _Slot) -> ReplicaReport:
    positions = slot.replica.positions()
    report = slot.core.report(positions.applied_lsn, positions.durable_lsn)
    digest, hashing = positions.digest, positions.hashing
    return replace(
        report,
        applied_epoch=positions.applied_epoch if slot.core.meta.witnesses else 0,
        tables_generation=positions.tables_generation,
        digest_lsn=digest.lsn,
        digest=digest.value,
        is_digest_exact=digest.is_exact,
        hashing_lsn=hashing.lsn,
        hashing_step=hashing.step,
        hashed_percent=hashing.percent,
    )
