"""Fencing of removed nodes: makes sure that a node stops once it is removed from the cluster.

A removed node usually finds out from its own register. That fails if the other nodes already reject
its connections, or if it still reads from an old metadata quorum that they have abandoned. Nodes
that aren't connected therefore exchange their lists of removed nodes. Node ids are never reused, so
a removal never becomes outdated.
"""

from enum import Enum

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import Nodes
from perdure.cluster.protocol.message_codec import Message, Request

# How long a cluster keeps looking for nodes that it has removed by force.
_SEARCH_MS = 30 * 86_400_000


class Removals(Message, frozen=True, tag=0x0331):
    """A message listing every node removal known to the sender.

    ``removed`` maps each removed node to its ``removed_at_ms``. The other fields identify the
    sender.
    """

    cluster: str
    node: NodeId
    name: str
    removed: dict[NodeId, int]


class CompareRemovals(Request[Removals], frozen=True, tag=0x0330):
    """A request that carries the sender's list of removed nodes, and asks for the receiver's."""

    removals: Removals


class Verdict(Enum):
    """Which of two nodes, if either, has been removed from the cluster and must stop."""

    NOTHING = "nothing"
    FENCED = "fenced"  # this node was removed
    OTHER_FENCED = "other_fenced"
    LOST_FORK = "lost_fork"  # each has removed the other, and this node was removed first
    WON_FORK = "won_fork"


def judge(mine: Removals, theirs: Removals) -> Verdict:
    """Decides whether this node or its peer must stop, given their lists of removed nodes.

    Each may have removed the other, if an operator forced a recovery on both sides of a network
    partition. The earlier recovery then wins, because the later one ran on nodes that had already
    been removed. Both sides compare the same two timestamps, so they agree even if their clocks
    don't. On a tie, both stop.
    """
    if mine.cluster != theirs.cluster or mine.node == theirs.node:
        return Verdict.NOTHING
    me_at, them_at = theirs.removed.get(mine.node), mine.removed.get(theirs.node)
    if me_at is None:
        return Verdict.NOTHING if them_at is None else Verdict.OTHER_FENCED
    if them_at is None:
        return Verdict.FENCED
    return Verdict.WON_FORK if them_at < me_at else Verdict.LOST_FORK


def addresses_to_ask(nodes: Nodes, connected: set[NodeId], now_ms: int) -> list[str]:
    """Returns the addresses that this node should send ``CompareRemovals`` to.

    These belong to disconnected members, and to nodes that were recently removed by force and may
    still be running. ``connected`` must include the calling node.
    """
    addresses = {
        value.addresses.fabric
        for value in nodes.values()
        if not value.is_removed or now_ms - _SEARCH_MS < value.removed_at_ms > 0
    }
    taken = {nodes[node].addresses.fabric for node in connected if node in nodes}
    return sorted(addresses - taken - {""})
