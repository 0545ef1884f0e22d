"""Peer admission: accepts connections only from guests and from each member's latest process.

A node's generation increases with every start, and identifies one process (incarnation) on one
disk. Once a newer generation has connected, older ones are rejected for the lifetime of this
process, even if its member list is outdated.
"""

from collections.abc import Mapping, Sequence

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import GUEST, Peer
from perdure.cluster.protocol.node_names import name_of
from perdure.core.errors import IdentityConflict, StaleGeneration, UnknownMember

# Nodes of other releases match on this text, so it must not change.
STILL_STARTING = "the dialled node is still starting, and waits for the metadata"


class Admission:
    """Decides which peers may connect, by tracking each member's latest known process."""

    def __init__(self, me: Peer) -> None:
        self.me = me
        self._members: frozenset[NodeId] = frozenset()
        self._latest: dict[NodeId, Peer] = {}

    def set_members(self, members: Mapping[NodeId, Peer | None]) -> None:
        """Replaces the list of nodes that may connect.

        ``members`` maps each node to its latest process, or to None if that is unknown. The list
        may be outdated, so it never overrides a newer generation that has already been seen.
        """
        self._members = frozenset(members)
        for peer in members.values():
            if peer is not None and peer.node != self.me.node:
                known = self._latest.get(peer.node)
                if known is None or known.generation < peer.generation:
                    self._latest[peer.node] = peer

    def is_current(self, peer: Peer) -> bool:
        """Returns whether a previously admitted peer would still be admitted."""
        if peer.node == GUEST:
            return True
        return peer.node in self._members and self._latest.get(peer.node, peer) == peer

    def check(self, peer: Peer, expected: NodeId | None = None) -> None:
        """Checks whether ``peer`` may connect.

        ``expected`` is the node that was dialled, or None to accept any node.

        Raises:
            UnknownMember: Another node was expected, or the peer isn't a member.
            StaleGeneration: A later generation of the node is known.
            IdentityConflict: Another process or disk has the same generation.
        """
        if expected is not None and peer.node != expected:
            raise UnknownMember(
                f"node {name_of(peer.node)} responds at the address of node {name_of(expected)}"
            )
        if GUEST in (peer.node, self.me.node):  # a guest knows no members
            return
        if peer.node == self.me.node:
            self._check_self(peer)
        if not self._members:
            raise UnknownMember(STILL_STARTING)
        if peer.node not in self._members:
            raise UnknownMember(f"node {name_of(peer.node)} is not in this node's list of members")
        known = self._latest.get(peer.node)
        if known is None or peer.generation > known.generation:
            return
        if peer.generation < known.generation:
            raise StaleGeneration(
                f"node {name_of(peer.node)} was seen with generation {known.generation}; "
                f"this is generation {peer.generation}"
            )
        if peer != known:
            what = "process" if peer.incarnation != known.incarnation else "disk"
            raise IdentityConflict(
                f"another {what} was seen as node {name_of(peer.node)}, generation "
                f"{peer.generation}"
            )

    def remember(self, peer: Peer) -> bool:
        """Records a peer as its node's latest process. Returns whether it supersedes another.

        Call this only after ``check`` and authentication. Otherwise, anyone could lock out a member
        by claiming a higher generation.
        """
        if peer.node == GUEST:
            return False
        known = self._latest.get(peer.node)
        self._latest[peer.node] = peer
        return known is not None and known != peer

    def _check_self(self, peer: Peer) -> None:
        if peer.generation < self.me.generation:
            raise StaleGeneration(
                f"node {name_of(peer.node)} runs here with generation {self.me.generation}; "
                f"this is generation {peer.generation}"
            )
        raise IdentityConflict(
            f"another process is also running as node {name_of(peer.node)}; this one has "
            f"generation {self.me.generation}"
        )


def names_match(names: Sequence[str], allowed: Sequence[str]) -> bool:
    """Returns whether any of a TLS certificate's ``names`` matches a pattern in ``allowed``.

    A wildcard covers one DNS label: ``*.example.com`` matches ``a.example.com``, but not
    ``a.b.example.com``.
    """
    for name in names:
        _, _, parent = name.partition(".")
        if name in allowed or (parent and f"*.{parent}" in allowed):
            return True
    return False
