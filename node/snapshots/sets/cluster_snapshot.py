"""Coordinates the partition leaders to take a consistent snapshot of the cluster.

``cluster_barrier.py`` describes the protocol, and explains why the result is a consistent cut.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TypeVar

import msgspec

from perdure.cluster.control.control_plane import ControlPlane
from perdure.cluster.control.controller import view
from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.controller import controller
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.transport.deferred_responses import DeferredResponses
from perdure.cluster.transport.interface import Transport
from perdure.core.entropy import Entropy
from perdure.core.errors import (
    PartitionUnavailable,
    PerdureError,
    ResponseLost,
    SnapshotsUnavailable,
    Unreachable,
)
from perdure.core.ids import PartitionId
from perdure.core.limits import ROUTE_REQUEST_TIMEOUT_MS, SNAPSHOT_CUT_MS, SNAPSHOT_PAUSE_MS
from perdure.core.task_set import cancel_and_wait
from perdure.node.snapshots.formats.snapshot_format import SetMember, SnapshotSet
from perdure.node.snapshots.sets.cluster_barrier import FREEZE, HOLD, PAUSE, SnapshotBarrier
from perdure.node.snapshots.sets.consistent_cut import MessageCounters, check_cut
from perdure.node.snapshots.sets.messages import (
    CreateSet,
    CutStep,
    ReleaseCut,
    SetCreated,
    StoreCut,
)
from perdure.node.snapshots.sets.writer import BUSY

# How long a cluster's snapshot waits for all partitions to have a leader, and the delay between
# attempts. A hand-over takes less than a second, and a failover a few seconds.
SNAPSHOT_LEADER_WAIT_MS = 10_000
SNAPSHOT_LEADER_RETRY_MS = 500
# The limit of the pause, once ``SNAPSHOT_PAUSE_MS`` has proved too short for a set.
SNAPSHOT_PAUSE_MS_MAX = ROUTE_REQUEST_TIMEOUT_MS
# Timeout for a node to copy and upload the partitions that it leads.
SNAPSHOT_STORE_MS = 6 * 3_600_000
# A leader that has failed this many sets since the last complete one loses its partitions.
SNAPSHOT_FAILURES_MAX = 3


T = TypeVar("T")
Freeze = Callable[[], Awaitable[tuple[int, ...]]]
"""Freezes the tables of all partitions at the same moment, and returns their LSNs."""

_TOKEN_BITS = 60
# Flushes during hold and freeze may take a while. The pause must be short.
_STEP_MS = {HOLD: SNAPSHOT_CUT_MS, PAUSE: ROUTE_REQUEST_TIMEOUT_MS, FREEZE: SNAPSHOT_CUT_MS}


class ClusterSnapshotPorts(msgspec.Struct, frozen=True, kw_only=True):
    """The dependencies of the snapshot coordinator, ``ClusterSnapshots``."""

    plane: ControlPlane
    transport: Transport
    # This node's own barrier, which is called directly rather than over the transport.
    barrier: SnapshotBarrier
    leader_of: Callable[[PartitionId], NodeId | None]
    entropy: Entropy
    partition_count: int


class _Attempt(msgspec.Struct):
    """One attempt to take a set."""

    token: int
    pause_ms: int
    leaders: Mapping[NodeId, Sequence[int]] = {}
    # When the leaders were asked to pause. None before that, and once they have all frozen.
    paused_at: float | None = None

    def is_overdue(self) -> bool:
        """Returns whether a leader may have resumed by itself."""
        now = asyncio.get_running_loop().time()
        return self.paused_at is not None and now - self.paused_at >= self.pause_ms / 1000

    def needs_longer_pause(self) -> bool:
        return self.pause_ms < SNAPSHOT_PAUSE_MS_MAX and self.is_overdue()


class ClusterSnapshots:
    """Captures all of a cluster's partitions at the same moment."""

    def __init__(self, ports: ClusterSnapshotPorts) -> None:
        self._ports = ports
        self._failures = Counter[NodeId]()
        self._replies = DeferredResponses()

    @property
    def is_responsible(self) -> bool:
        """True if this node should take the scheduled snapshot sets.

        That is the job of the cluster's controller. If two nodes act as controller at the same
        time, the ``SnapshotBarrier`` class rejects one of them.
        """
        return self._ports.plane.controller.core.is_active

    def applied(self) -> Mapping[int, int]:
        """Returns each partition's applied LSN, as last reported by the leader.

        Partitions without a report are omitted.
        """
        plane = self._ports.plane
        lsns: dict[int, int] = {}
        for partition, meta in plane.membership.partitions.items():
            opened = segment_chain.open_segment(meta)
            if opened is not None:
                report = plane.detector.replica_report(opened.writer, partition)
                if report is not None:
                    lsns[partition] = report.applied_lsn
        return lsns

    def serve_requests(self, create: Callable[[], Awaitable[SnapshotSet]]) -> None:
        """Calls ``create`` whenever another node asks this one for a set."""

        async def work() -> SetCreated:
            return SetCreated((await create()).name)

        self._ports.transport.serve(
            CreateSet, lambda _peer, _, respond: self._replies.start(work(), respond)
        )

    async def ask_controller(self) -> str | None:
        """Has the controller take a set, so that its chain continues. Returns the set's name.

        Returns None if this node has to take the set itself. That would end another node's chain,
        so this first waits for a successor if the controller is unreachable.

        Raises:
            PerdureError: The controller couldn't take the set.
        """
        plane, transport = self._ports.plane, self._ports.transport
        loop, deadline = asyncio.get_running_loop(), None
        while deadline is None or loop.time() < deadline:
            seen = view(plane.membership, plane.detector)
            node = controller(seen) if seen is not None else None
            if node is None or node == transport.me.node:
                break
            try:
                return (await transport.request(node, CreateSet(), SNAPSHOT_STORE_MS / 1000)).name
            except (Unreachable, ResponseLost):
                deadline = deadline or loop.time() + SNAPSHOT_LEADER_WAIT_MS / 1000
            await asyncio.sleep(SNAPSHOT_LEADER_RETRY_MS / 1000)
        return None

    async def take(
        self, pinned: frozenset[str], cut: Callable[[Freeze], Awaitable[T]]
    ) -> tuple[list[SetMember], T]:
        """Takes and publishes a consistent snapshot of every partition.

        ``cut`` is called once all leaders are ready, and must freeze them. Returns the snapshots
        and its result. Retries for a few seconds if a partition's leader is unavailable. If
        the cluster is too slow for the usual pause, retries with a longer one.

        Raises:
            PerdureError: The snapshot set couldn't be completed.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + SNAPSHOT_LEADER_WAIT_MS / 1000
        pause_ms = SNAPSHOT_PAUSE_MS
        while True:
            attempt = _Attempt(self._ports.entropy.bits(_TOKEN_BITS), pause_ms)
            try:
                return await self._take_once(attempt, pinned, cut)
            except PerdureError as error:
                if attempt.needs_longer_pause():
                    pause_ms = SNAPSHOT_PAUSE_MS_MAX
                elif not isinstance(error, PartitionUnavailable | Unreachable):
                    raise
                elif loop.time() >= deadline:
                    raise SnapshotsUnavailable(
                        "a snapshot needs the leaders of all partitions, and one is still "
                        f"unavailable after {SNAPSHOT_LEADER_WAIT_MS // 1000} s: {error.message}. "
                        "See `perdure cluster status`"
                    ) from error
            await asyncio.sleep(SNAPSHOT_LEADER_RETRY_MS / 1000)

    # --- Steps ----------------------------------------------------------------------------------

    async def _take_once(
        self, attempt: _Attempt, pinned: frozenset[str], cut: Callable[[Freeze], Awaitable[T]]
    ) -> tuple[list[SetMember], T]:
        attempt.leaders, token = self.leaders(), attempt.token

        async def freeze() -> tuple[int, ...]:
            attempt.paused_at = asyncio.get_running_loop().time()
            await self._step(attempt, PAUSE)
            counters = await self._step(attempt, FREEZE)
            attempt.paused_at = None
            check_cut(counters)
            return tuple(each.lsn for each in sorted(counters, key=lambda each: each.partition))

        try:
            await self._step(attempt, HOLD)
            result = await cut(freeze)
            members = await self._on_all(attempt, lambda node, _: self._store(node, token, pinned))
        except BaseException:  # bulkhead: resumes all nodes, then raises the error again
            for node in attempt.leaders:
                self._release(node, token)
            raise
        self._failures.clear()
        return sorted(members, key=lambda member: member.partition), result

    def leaders(self) -> dict[NodeId, list[int]]:
        """Returns the partitions of each leader, or raises ``PartitionUnavailable``."""
        by_leader: dict[NodeId, list[int]] = {}
        for partition in range(self._ports.partition_count):
            node = self._ports.leader_of(PartitionId(partition))
            if node is None:
                raise PartitionUnavailable(f"partition {partition} has no leader")
            by_leader.setdefault(node, []).append(partition)
        return by_leader

    async def _step(self, attempt: _Attempt, step: str) -> list[MessageCounters]:
        return await self._on_all(
            attempt, lambda node, partitions: self._request_step(node, attempt, step, partitions)
        )

    async def _on_all(
        self,
        attempt: _Attempt,
        request_node: Callable[[NodeId, Sequence[int]], Awaitable[Sequence[T]]],
    ) -> list[T]:
        """Calls ``request_node`` for all leaders concurrently, and concatenates the results.

        If one call fails, the others are cancelled.
        """
        requests = [
            asyncio.ensure_future(request_node(node, partitions))
            for node, partitions in attempt.leaders.items()
        ]
        try:
            responses = await asyncio.gather(*requests)
        except PerdureError as error:
            if attempt.needs_longer_pause():  # The whole cluster may be slow, so nobody is blamed.
                raise
            for node, request in zip(attempt.leaders, requests, strict=True):
                if request.done() and not request.cancelled() and request.exception() is error:
                    self._count_failure(node, error)
            raise
        finally:
            await cancel_and_wait(*requests)
        return [item for response in responses for item in response]

    def _count_failure(self, node: NodeId, error: PerdureError) -> None:
        """Demotes a leader that keeps failing, because it would otherwise block every set."""
        # A change of leader or an upload that is still running says nothing about a node's health.
        if isinstance(error, PartitionUnavailable | Unreachable) or BUSY in error.message:
            return
        self._failures[node] += 1
        if self._failures[node] >= SNAPSHOT_FAILURES_MAX:
            self._ports.plane.controller.demote(node, f"its snapshots keep failing: {error}")

    async def _request_step(
        self, node: NodeId, attempt: _Attempt, step: str, partitions: Sequence[int]
    ) -> Sequence[MessageCounters]:
        ports = self._ports
        if node == ports.transport.me.node:
            return await ports.barrier.step(attempt.token, step, partitions, attempt.pause_ms)
        request = CutStep(attempt.token, step, tuple(partitions), attempt.pause_ms)
        done = await ports.transport.request(node, request, _STEP_MS[step] / 1000)
        # The punctual leaders have resumed by now, and would be blamed for failing the next step.
        if step == PAUSE and attempt.is_overdue():
            name = ports.plane.membership.nodes[node].name
            raise SnapshotsUnavailable(f"snapshot aborted: {name} took too long to pause")
        return done.counters

    async def _store(self, node: NodeId, token: int, pinned: frozenset[str]) -> Sequence[SetMember]:
        ports = self._ports
        if node == ports.transport.me.node:
            return await ports.barrier.store(token, pinned)
        request = StoreCut(token, tuple(sorted(pinned)))
        stored = await ports.transport.request(node, request, SNAPSHOT_STORE_MS / 1000)
        return stored.members

    def _release(self, node: NodeId, token: int) -> None:
        if node == self._ports.transport.me.node:
            self._ports.barrier.release(token)
        else:
            self._ports.transport.send(node, ReleaseCut(token))
