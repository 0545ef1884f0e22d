"""Decides whether a node is cut off from its cluster, so that clients should use other nodes.

A node is cut off if it is in a minority, and can't reach enough log replicas to serve half of the
partitions. Neither condition is enough alone: a metadata outage or an unavailable partition affects
every node alike, so a load balancer would drop them all.

A node whose routes to the majority keep failing is also cut off, provided that the others can do
without it. In either case, the node keeps its data and its place in the cluster.
"""

from collections.abc import Set as AbstractSet

from perdure.cluster.protocol.failure_detector import FailureDetector
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import MemberState, Nodes, Partitions

# Three seconds, which is longer than it takes to reopen a session or to find a relay for it.
CUT_OFF_TICKS = 12


class Contact:
    """Tracks whether this node is cut off. Call ``tick`` on every tick of the failure detector."""

    def __init__(self) -> None:
        self.is_cut_off = False
        self._is_out_of_reach = False
        # Good ticks count down instead of resetting this, so that a flapping link can't hide an
        # outage. 0 <= _bad_ticks <= CUT_OFF_TICKS.
        self._bad_ticks = 0

    def tick(
        self,
        nodes: Nodes,
        partitions: Partitions,
        reachable: AbstractSet[NodeId],
        *,
        is_flapping: bool = False,
    ) -> None:
        """Updates the verdict. ``reachable`` includes this node."""
        if _is_minority(nodes, reachable) and not _can_serve(partitions, reachable):
            self._bad_ticks = min(self._bad_ticks + 1, CUT_OFF_TICKS)
        else:
            self._bad_ticks = max(self._bad_ticks - 1, 0)
        if self._bad_ticks in (0, CUT_OFF_TICKS):
            self._is_out_of_reach = self._bad_ticks > 0
        self.is_cut_off = self._is_out_of_reach or is_flapping


def is_flapping(nodes: Nodes, partitions: Partitions, detector: FailureDetector) -> bool:
    """Returns whether this node should leave its work to a majority that it can't reach reliably.

    A peer must confirm that such a majority exists. Otherwise, an overload or a network fault that
    affects every node would make them all give up.
    """
    groups = (nodes.keys() - each for each in detector.routes.reports_against(detector.me.node))
    is_replaceable = any(_can_take_over(nodes, partitions, group) for group in groups)
    return is_replaceable and _is_minority(nodes, nodes.keys() - detector.unstable())


def _can_take_over(nodes: Nodes, partitions: Partitions, group: AbstractSet[NodeId]) -> bool:
    """Returns whether the group is a majority with a write quorum for every partition."""
    rules = (meta.chain[-1].rule for meta in partitions.values() if meta.chain)
    return not _is_minority(nodes, group) and all(
        rule.is_write_quorum(group & set(rule.nodes)) for rule in rules
    )


def _is_minority(nodes: Nodes, group: AbstractSet[NodeId]) -> bool:
    """Returns whether the group lacks a majority of the hosts, or of the metadata voters."""
    members = {node: value for node, value in nodes.items() if not value.is_removed}
    hosts = {value.host_name for value in members.values()}
    if 2 * len({members[node].host_name for node in members.keys() & group}) <= len(hosts):
        return True
    # With etcd, there are no voters.
    voters = {node for node, value in members.items() if value.metadata is MemberState.VOTER}
    return bool(voters) and 2 * len(voters & group) <= len(voters)


def _can_serve(partitions: Partitions, group: AbstractSet[NodeId]) -> bool:
    """Returns whether the group has a write quorum for at least half of the partitions."""
    rules = [meta.chain[-1].rule for meta in partitions.values() if meta.chain]
    writable = sum(rule.is_write_quorum(group & set(rule.nodes)) for rule in rules)
    return 2 * writable >= len(rules)
