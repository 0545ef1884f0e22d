"""Carries out the plans from ``protocol/node_changes`` and ``protocol/copy_changes``."""

import asyncio
from collections.abc import Callable, Collection, Sequence
from functools import partial

import msgspec

from perdure.cluster.control import voter_moves
from perdure.cluster.control.controller import view
from perdure.cluster.control.membership import Membership, make_running_check
from perdure.cluster.metadata.raft.client import RaftMetadata
from perdure.cluster.metadata.raft.configuration import Quorums
from perdure.cluster.protocol import host_edits, node_changes
from perdure.cluster.protocol import membership as edits
from perdure.cluster.protocol.copy_changes import Copies, plan_copies
from perdure.cluster.protocol.failure_detector import FailureDetector, NodeState
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import ClusterMeta, NodeMeta, Nodes
from perdure.cluster.protocol.node_changes import Plan, QuorumState, Situation
from perdure.cluster.protocol.voter_placement import voters_of
from perdure.cluster.transport.interface import Transport
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import MembershipRefused, MetadataConflict


class Change(msgspec.Struct, frozen=True, kw_only=True):
    """A request to replace or remove a node or host."""

    name: str
    is_removal: bool
    # The disks that the operator confirmed, or None for the current ones. Pinning them prevents a
    # later step from affecting a new disk or a new node with the same name.
    disks: Collection[str] | None = None
    accepts_loss: bool = False
    accepts_no_spare: bool = False


class Progress(msgspec.Struct, frozen=True, kw_only=True):
    """The next steps of a change, and the cluster state used to plan them."""

    seen: Situation
    quorums: Quorums
    targets: Sequence[NodeId] = ()
    disks: Sequence[str] = ()
    plan: Plan

    @property
    def steps(self) -> list[str]:
        return self.plan.steps(self.seen.view.nodes)

    @property
    def is_done(self) -> bool:
        return not self.steps and not self.plan.waiting


class NodeChanges:
    """Carries out an operator's request to replace or remove nodes, or to change the copies.

    Each call to ``advance`` plans from the cluster's current state and does what is possible at
    that point. The caller repeats it until the change is complete.
    """

    def __init__(
        self,
        membership: Membership,
        detector: FailureDetector,
        transport: Transport,
        clock: Clock,
        entropy: Entropy,
    ) -> None:
        self._membership = membership
        self._detector = detector
        self._is_running = make_running_check(transport)
        self._clock = clock
        self._entropy = entropy

    async def plan(self, change: Change | Copies) -> Progress:
        """Works out the next steps of a change, without performing them.

        Raises:
            NotFound: There is no such node or host.
            MembershipRefused: The change isn't possible.
            MetadataUnavailable: This node can't reach a majority of the voters.
        """
        membership = self._membership
        quorums = await voter_moves.read_quorum_register(membership.store)
        await membership.refresh()
        known = view(membership, self._detector)
        assert known is not None
        nodes = dict(known.nodes)
        targets = (
            node_changes.select_nodes(nodes, change.name) if isinstance(change, Change) else []
        )
        running, dead = await self._probe(nodes, targets)
        seen = Situation(
            view=msgspec.structs.replace(known, nodes=nodes),
            quorum=await self._observe_quorum(nodes, quorums),
            running=running,
            dead=dead,
            now_ms=self._clock.now_ms(),
        )
        if isinstance(change, Copies):
            return Progress(seen=seen, quorums=quorums, plan=plan_copies(seen, change))
        disks = [nodes[n].storage_uuid for n in targets] if change.disks is None else change.disks
        if change.is_removal:
            targets = [node for node in targets if any(map(nodes[node].has_had, disks))]
            plan = node_changes.plan_removal(
                seen, targets, disks, accepts_no_spare=change.accepts_no_spare
            )
        else:
            plan = node_changes.plan_replacement(seen, change.name, targets, disks)
        return Progress(seen=seen, quorums=quorums, targets=targets, disks=[*disks], plan=plan)

    async def advance(self, change: Change | Copies) -> Progress:
        """Performs the next steps of a change, and returns the plan it used.

        Raises:
            MembershipRefused: The steps may lose data, and the operator hasn't accepted that.
            PerdureError: Planning failed (see ``plan``).
        """
        progress = await self.plan(change)
        plan, nodes, membership = progress.plan, progress.seen.view.nodes, self._membership
        if plan.losses and not (isinstance(change, Change) and change.accepts_loss):
            raise MembershipRefused(
                f"this may lose data, because {' and '.join(plan.losses)}: start the nodes that "
                "still have their disks, or add --accept-data-loss"
            )
        await self._check_voters(progress)
        if plan.cluster is not None:
            planned_from = progress.seen.view.cluster
            await membership.edit_cluster(partial(_if_unchanged, planned_from, plan.cluster))
        if plan.drain:
            assert isinstance(change, Change)
            is_exempt = change.accepts_no_spare or progress.seen.dead.issuperset(plan.drain)
            await self._drain(nodes, plan.drain, needs_spare=not is_exempt)
        for node in plan.fence:
            await membership.edit_node(node, partial(_if_same_run, nodes[node], edits.mark_lost))
        for node in plan.resume:
            await membership.edit_node(node, partial(_if_same_run, nodes[node], edits.resume))
        if plan.voters is not None:
            await self._move_voters(progress, plan.voters)
        # Remove this node last, because it stops once it sees its own removal.
        for node in sorted(plan.remove, key=lambda node: node == membership.me.node):
            await membership.edit_node(node, partial(self._remove, node))
        return progress

    async def _probe(
        self, nodes: Nodes, targets: Sequence[NodeId]
    ) -> tuple[frozenset[NodeId], frozenset[NodeId]]:
        """Returns the set of running nodes and the set of dead nodes.

        The failure detector takes a while to notice a change, so the ``targets`` and the live
        voters are also contacted directly. A node whose state is unclear is in neither set.
        """
        detector = self._detector
        voters = voters_of(nodes).intersection(detector.alive())
        others = sorted({*targets, *voters} - {detector.me.node})
        answers = await asyncio.gather(*(self._is_running(node, nodes[node]) for node in others))
        responding = {node for node, answer in zip(others, answers, strict=True) if answer}
        members = {node for node, value in nodes.items() if not value.is_removed}
        running = members.intersection(detector.alive()) - ({*others} - responding)
        dead = {node for node in members if detector.state(node) is NodeState.DEAD} - responding
        return frozenset(running), frozenset(dead)

    async def _observe_quorum(self, nodes: Nodes, quorums: Quorums) -> QuorumState:
        store, current = self._membership.store, quorums.current
        if not isinstance(store, RaftMetadata):
            return QuorumState()
        members = await store.member_statuses()
        names = {member.name for member in members}
        published = {nodes[node].name for node in voters_of(nodes)}
        disks = dict(zip(current.members, current.disks.values(), strict=True)) if current else {}
        return QuorumState(
            disks=disks,
            silent={member.name for member in members if member.failure is not None},
            is_moving=quorums.following is not None
            or (current is not None and not names == published == {*current.members}),
            is_automatic=await voter_moves.is_automatic(store, quorums),
        )

    async def _check_voters(self, progress: Progress) -> None:
        """Postpones the plan's voter change if the new voters can't reach each other.

        The cause may be a brief stall rather than a firewall, so the plan waits instead of failing.
        """
        plan, seen = progress.plan, progress.seen
        if plan.voters is None:
            return
        running = [seen.view.nodes[node] for node in sorted(plan.voters & seen.running)]
        try:
            await voter_moves.check_voters(self._membership.store, running)
        except MembershipRefused as refusal:
            plan.voters = None
            plan.waiting.append(f"the new voters to reach each other: {refusal.message}")

    async def _drain(self, before: Nodes, drained: Sequence[NodeId], *, needs_spare: bool) -> None:
        membership = self._membership
        for node in drained:
            await membership.edit_node(
                node, partial(edits.begin_leave, now_ms=self._clock.now_ms())
            )
        await membership.refresh()
        assert membership.cluster is not None
        nodes = {**membership.nodes, **{node: before[node] for node in drained}}
        # Check again after writing. Two concurrent drains may each have passed the first check, but
        # the later writer sees both and backs out.
        try:
            host_edits.check_drain_of(membership.cluster, nodes, drained)
            if needs_spare:
                host_edits.check_spare(membership.cluster, nodes, drained)
        except MembershipRefused:
            for node in drained:
                await membership.edit_node(node, edits.undrain)
            raise

    async def _move_voters(self, progress: Progress, voters: Collection[NodeId]) -> None:
        store, known = self._membership.store, progress.seen.view
        target = voter_moves.plan_quorum(
            known.nodes, voters, known.cluster.fingerprint, self._entropy
        )
        await voter_moves.keep_policy(store, progress.quorums)
        await voter_moves.move_from(store, progress.quorums, target)

    def _remove(self, node: NodeId, known: NodeMeta) -> NodeMeta | None:
        nodes, partitions = {**self._membership.nodes, node: known}, self._membership.partitions
        return None if known.is_removed else edits.remove(nodes, node, partitions)


def _if_unchanged(seen: ClusterMeta, planned: ClusterMeta, known: ClusterMeta) -> ClusterMeta:
    """Returns ``planned``, or raises ``MetadataConflict`` if the plan is based on old settings."""
    if known not in (seen, planned):
        raise MetadataConflict("the cluster's settings have just changed: repeat the command")
    return planned


def _if_same_run(
    seen: NodeMeta, edit: Callable[[NodeMeta], NodeMeta], known: NodeMeta
) -> NodeMeta | None:
    """Applies ``edit``, or returns None if the node has restarted since the plan was made."""
    return edit(known) if known.generation == seen.generation else None
