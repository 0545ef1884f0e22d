"""Ranks a partition's possible leaders by the zones that operators prefer leaders to run in.

Each node publishes its ``cluster.leader-zones`` setting in its register. The effective order is
derived from all of these registers, so it doesn't depend on which node is the controller.
"""

from collections import Counter
from collections.abc import Sequence

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import Nodes
from perdure.cluster.protocol.segment_chain import PartitionMeta


def leader_zones(nodes: Nodes) -> tuple[str, ...]:
    """Returns the preferred zones in effect, best first.

    If nodes disagree, the most common setting wins. The lowest node id breaks a tie. Nodes without
    the setting don't count.
    """
    values = (nodes[node] for node in sorted(nodes) if not nodes[node].is_removed)
    votes = Counter(value.leader_zones for value in values if value.leader_zones)
    return max(votes, key=votes.__getitem__, default=())


def preference(
    nodes: Nodes, zones: Sequence[str], meta: PartitionMeta, node: NodeId
) -> tuple[bool, int]:
    """Returns a sort key that ranks ``node`` as a partition's leader by zone. Lower is better.

    If the partition is pinned to a node, that node's zone comes first. It is followed by ``zones``
    in the given order, and then by all other zones.
    """
    zone, pinned = _zone_of(nodes, node), meta.policy.pinned
    is_away = pinned is not None and zone != _zone_of(nodes, pinned)
    return is_away, zones.index(zone) if zone in zones else len(zones)


def succession(nodes: Nodes, meta: PartitionMeta) -> list[NodeId]:
    """Returns a partition's replicas in the order in which they try to replace a failed leader.

    This order is the fallback for when the controller doesn't nominate a successor.
    """
    zones = leader_zones(nodes)
    return sorted(
        meta.replicas.all_nodes,
        key=lambda node: (
            node not in meta.replicas.current,
            node != meta.policy.pinned,
            preference(nodes, zones, meta, node),
        ),
    )


def _zone_of(nodes: Nodes, node: NodeId) -> str:
    known = nodes.get(node)
    return known.zone if known is not None else ""
