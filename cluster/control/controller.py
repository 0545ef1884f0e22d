"""Runs the cluster controller, which decides where partitions' replicas and leaders belong.

``ControllerCore`` makes the decisions. This module calls it periodically and after changes, and
turns the results into messages and metadata updates.
"""

import asyncio
from collections.abc import Callable

from msgspec.structs import replace

from perdure.cluster.control.membership import Membership
from perdure.cluster.metadata.raft.client import RaftMetadata
from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.controller import (
    ControllerCore,
    Decision,
    MoveLeader,
    Nominate,
    SetCluster,
    SetNode,
    SetReplicas,
    View,
    set_replicas,
)
from perdure.cluster.protocol.failure_detector import FailureDetector
from perdure.cluster.protocol.leadership import HandOver, Nominated
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.node_names import name_of, names_of
from perdure.cluster.transport.interface import Transport
from perdure.core.clock import Clock
from perdure.core.errors import MembershipRefused, MetadataConflict, MetadataUnavailable
from perdure.core.limits import CONTROLLER_TICK_MS
from perdure.core.structured_logging import logger

log = logger("controller")

# The minimum delay between rounds, so that a burst of changes is handled in one round.
CONTROLLER_PAUSE_MS = 50


def view(membership: Membership, detector: FailureDetector) -> View | None:
    """Combines the cached metadata and the nodes' liveness into one view of the cluster.

    Returns None if the cluster's metadata hasn't been loaded yet.
    """
    cluster = membership.cluster
    if cluster is None:
        return None
    partitions = {
        partition: membership.partitions.get(partition) or segment_chain.empty()
        for partition in range(cluster.partition_count)
    }
    return View(cluster, membership.nodes, partitions, detector)


class Controller:
    """Assigns replicas and leaders to nodes, and drains nodes.

    Every node with the admin role runs a controller, but only one controller is active at a time.
    """

    def __init__(
        self,
        membership: Membership,
        detector: FailureDetector,
        transport: Transport,
        clock: Clock,
        tables_release: Callable[[], str],
    ) -> None:
        self.core = ControllerCore(membership.me.node)
        self._membership = membership
        self._detector = detector
        self._transport = transport
        self._clock = clock
        self._tables_release = tables_release
        self._wake_event = asyncio.Event()

    def wake(self) -> None:
        """Makes the controller reevaluate the cluster without waiting for the next tick."""
        self._wake_event.set()

    def demote(self, node: NodeId, reason: str) -> None:
        """Temporarily moves leadership away from a node, if this controller is the active one."""
        if self.core.demote(round(self._clock.monotonic() * 1000), node, self._detector):
            name = self._membership.nodes[node].name
            log.warning("controller.node.demoted", node=node, node_name=name, reason=reason)
            self.wake()

    async def run(self) -> None:
        """Reevaluates the cluster on every tick or wake-up, until cancelled."""
        while True:
            try:
                async with asyncio.timeout(CONTROLLER_TICK_MS / 1000):
                    await self._wake_event.wait()
            except TimeoutError:
                pass
            self._wake_event.clear()
            await self._round()
            await asyncio.sleep(CONTROLLER_PAUSE_MS / 1000)

    async def _round(self) -> None:
        seen = view(self._membership, self._detector)
        if seen is None:
            return
        was_active = self.core.is_active
        now, store = round(self._clock.monotonic() * 1000), self._membership.store
        if isinstance(store, RaftMetadata) and store.is_moving():
            # A leader would step down, and its successor's claim would wait for the new voters.
            self.core.postpone_balancing(now)
        decisions = self.core.decide(now, replace(seen, tables_release=self._tables_release()))
        if self.core.is_active is not was_active:
            log.info("controller.changed", is_active=self.core.is_active)
        try:
            async with asyncio.TaskGroup() as group:
                for decision in decisions:
                    group.create_task(self._perform(decision))
        except* MetadataUnavailable as failures:
            log.warning("metadata.unavailable", reason=str(failures.exceptions[0]))

    async def _perform(self, decision: Decision) -> None:
        match decision:
            case Nominate(partition, node, epoch):
                self._transport.send(node, Nominated(partition, epoch))
            case MoveLeader(partition, leader, to, epoch):
                log.info(
                    "controller.leader.moved",
                    partition=partition,
                    source=leader,
                    source_name=name_of(leader),
                    target=to,
                    target_name=name_of(to),
                )
                self._transport.send(leader, HandOver(partition, to, epoch))
            case SetReplicas(partition):
                await self._set_replicas(partition, decision)
            case SetNode(node):
                await self._set_node(node, decision)
            case SetCluster():
                await self._set_cluster(decision)

    async def _set_cluster(self, decision: SetCluster) -> None:
        try:
            await self._membership.edit_cluster(
                lambda known: decision.value if known == decision.seen else known
            )
        except MetadataConflict:
            return  # The next round will see the concurrent change.

    async def _set_replicas(self, partition: int, decision: SetReplicas) -> None:
        try:
            meta = await self._membership.edit_partition(
                partition, lambda known: set_replicas(known or segment_chain.empty(), decision)
            )
        except MetadataConflict:
            return  # The next round will see the concurrent change.
        if meta is not None and meta.replicas == decision.replicas:
            log.info(
                "controller.replicas.set",
                partition=partition,
                current=list(decision.replicas.current),
                current_names=names_of(decision.replicas.current),
                following=list(decision.replicas.following or ()),
                following_names=names_of(decision.replicas.following or ()),
            )

    async def _set_node(self, node: NodeId, decision: SetNode) -> None:
        try:
            await self._membership.edit_node(
                node, lambda known: decision.value if known == decision.seen else None
            )
        except (MetadataConflict, MembershipRefused):
            return
        if decision.value.roles != decision.seen.roles:
            log.warning(
                "controller.node.outdated",
                node=node,
                node_name=name_of(node),
                release=decision.value.software,
            )
            return
        log.info(
            "controller.node.drained",
            node=node,
            node_name=name_of(node),
            worker=decision.value.worker.value,
            storage=decision.value.storage.value,
        )
