"""Changes the set of metadata voters, either at an operator's request or automatically.

The ``voters`` register records whether the cluster may choose its own voters. If the register is
missing, automatic changes are allowed only while the initial quorum or a restored one is in use:
any other quorum must have been chosen by an operator under an earlier release. Restoring the
metadata resets the voters and turns automatic changes back on.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable

import msgspec

from perdure.cluster.control.membership import Membership
from perdure.cluster.metadata.raft.client import RaftMetadata
from perdure.cluster.metadata.raft.configuration import (
    QUORUM_KEY,
    Quorum,
    Quorums,
    begin_move,
    decode_quorums,
)
from perdure.cluster.metadata.raft.member_storage import draw_storages
from perdure.cluster.metadata.register_edits import edit_register
from perdure.cluster.metadata.register_store import MetadataStore
from perdure.cluster.protocol.failure_detector import FailureDetector
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import NodeMeta, Nodes
from perdure.cluster.protocol.voter_placement import VoterPlanner, VoterView, voters_of
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import MembershipRefused, MetadataConflict, MetadataUnavailable
from perdure.core.structured_logging import logger

log = logger("controller")

# Interval at which the controller checks the metadata voters, if other nodes could replace them.
VOTER_CHECK_MS = 10_000


VOTERS_KEY = "voters"


class VoterPolicy(msgspec.Struct, frozen=True):
    """Whether voters are chosen automatically. This is stored in the ``voters`` register."""

    is_automatic: bool
    # The number of the quorum that was current when the policy was set.
    quorum: int = 0


async def read_quorum_register(store: MetadataStore) -> Quorums:
    """Reads the ``quorum`` register, which holds the current quorum and any planned successor."""
    register = await store.get(QUORUM_KEY)
    return decode_quorums(register.value) if register is not None else Quorums()


async def is_automatic(store: MetadataStore, quorums: Quorums) -> bool:
    """Returns whether the cluster may change its metadata voters automatically."""
    register = await store.get(VOTERS_KEY)
    policy = msgspec.msgpack.decode(register.value, type=VoterPolicy) if register else None
    return _is_automatic(policy, quorums)


def _is_automatic(policy: VoterPolicy | None, quorums: Quorums) -> bool:
    if policy is None:
        return quorums == Quorums() or quorums.is_restored
    return policy.is_automatic or (quorums.is_restored and policy.quorum != quorums.number)


async def set_policy(store: MetadataStore, policy: VoterPolicy) -> None:
    """Enables or disables the automatic choice of voters."""
    await edit_register(
        store, VOTERS_KEY, VoterPolicy, lambda known: policy if known != policy else None
    )


async def keep_policy(store: MetadataStore, quorums: Quorums) -> bool:
    """Stores the voter policy that is in effect, and returns whether it is automatic.

    Call this before changing the voters. A policy that isn't stored is inferred from the current
    quorum, so it could otherwise change along with the quorum.
    """

    def keep(known: VoterPolicy | None) -> VoterPolicy | None:
        policy = VoterPolicy(_is_automatic(known, quorums), quorums.number)
        return policy if known is None or known.is_automatic != policy.is_automatic else None

    stored = await edit_register(store, VOTERS_KEY, VoterPolicy, keep)
    return stored is not None and stored.value.is_automatic


async def move_from(store: MetadataStore, seen: Quorums, target: Quorum) -> None:
    """Starts moving the metadata to the ``target`` quorum.

    Does nothing if the ``quorum`` register has changed since ``seen`` was read.
    """
    await edit_register(
        store,
        QUORUM_KEY,
        Quorums,
        lambda known: begin_move(known, target) if (known or Quorums()) == seen else None,
    )


async def check_voters(store: MetadataStore, voters: Iterable[NodeMeta]) -> None:
    """Checks that the given nodes can reach each other. Call this before making them the voters.

    Raises:
        MembershipRefused: A port is blocked or in use, or a node doesn't respond.
    """
    if isinstance(store, RaftMetadata) and store.check_voters is not None:
        await store.check_voters(voters)


def plan_quorum(
    nodes: Nodes, voters: Collection[NodeId], fingerprint: str, entropy: Entropy
) -> Quorum:
    """Builds the target quorum for ``begin_move`` from ``voters``, ordered by node id."""
    values = [nodes[node] for node in sorted(voters)]
    positions = range(1, len(values) + 1)
    return Quorum(
        number=0,
        cluster=fingerprint,
        members={value.name: value.addresses.fabric for value in values},
        storages=draw_storages(positions, entropy),
        disks=dict(zip(positions, (value.storage_uuid for value in values), strict=True)),
    )


class VoterMover:
    """A background task that changes the metadata voters automatically.

    It adds voters, replaces failed ones, and spreads them over hosts and zones. It acts only while
    ``is_controller`` returns True.
    """

    def __init__(
        self,
        membership: Membership,
        detector: FailureDetector,
        is_controller: Callable[[], bool],
        clock: Clock,
        entropy: Entropy,
    ) -> None:
        self._membership = membership
        self._detector = detector
        self._is_controller = is_controller
        self._clock = clock
        self._entropy = entropy
        self._planner = VoterPlanner()

    async def run(self) -> None:
        """Checks the voters periodically until cancelled. With etcd, it returns immediately."""
        store = self._membership.store
        while isinstance(store, RaftMetadata):
            await asyncio.sleep(VOTER_CHECK_MS / 1000)
            try:
                await self._check(store)
            except (MetadataUnavailable, MetadataConflict) as failure:
                self._planner.pause()
                log.warning("metadata.unavailable", reason=str(failure))

    async def _check(self, store: RaftMetadata) -> None:
        membership = self._membership
        has_choice = len(voters_of(membership.nodes)) < len(membership.members())
        observed = await self._observe(store) if has_choice and self._is_controller() else None
        if observed is None:
            self._planner.pause()
            return
        seen, view = observed
        now = round(self._clock.monotonic() * 1000)
        voters = self._planner.decide(now, view)
        if voters is None:
            return
        try:
            await check_voters(store, [view.nodes[node] for node in sorted(voters)])
        except MembershipRefused as rejection:
            log.warning("controller.voters.unreachable", reason=rejection.message)
            self._planner.postpone(now, voters - voters_of(view.nodes))
            return
        assert membership.cluster is not None
        planned = plan_quorum(view.nodes, voters, membership.cluster.fingerprint, self._entropy)
        if await keep_policy(store, seen):
            log.info("controller.voters.moved", members=[*planned.members])
            await move_from(store, seen, planned)

    async def _observe(self, store: RaftMetadata) -> tuple[Quorums, VoterView] | None:
        """Returns the ``quorum`` register and the input for the voter planner.

        Returns None if the voters mustn't be changed now: a change is in progress, automatic
        changes are disabled, or the node registers don't list the quorum's current members yet.
        """
        seen = await read_quorum_register(store)
        if seen.following is not None or not await is_automatic(store, seen):
            return None
        members = {member.name: member for member in await store.member_statuses()}
        nodes, detector = dict(self._membership.nodes), self._detector
        voters = voters_of(nodes)
        if members.keys() != {nodes[node].name for node in voters}:
            return None
        own_version = detector.report_of(detector.me.node).apply_version
        return seen, VoterView(
            quorum=seen.number,
            nodes=nodes,
            states={node: detector.state(node) for node in nodes},
            voting={node for node in voters if members[nodes[node].name].has_leader},
            fit={
                node
                for node in detector.alive()
                if detector.report_of(node).apply_version == own_version
                and not detector.report_of(node).is_disk_unfit
            },
        )
