"""Chooses the route of a session whose direct link is broken.

Each node tells its peers which *neighbours* it reaches directly. A session to a peer can therefore
be extended by one hop, to any neighbour of that peer. Longer routes emerge one hop at a time, so
nothing is flooded through the cluster, and a route can't contain a loop.
"""

from collections import deque
from collections.abc import Iterable

import msgspec

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import Message, Peer

# If this many of a node's heartbeats arrive through others while its direct link is silent, the
# link is checked, and then given up. A frozen node has no heartbeats, so its links aren't blamed.
LINK_CHECK_HEARTBEATS = 4
LINK_STALLED_HEARTBEATS = 7
# A relayed session returns to the direct link once that has worked for this many seconds.
LINK_STABLE_S = 10
# A link is flapping if it loses this many sessions within the window. It must then work for longer.
LINK_FLAPPING_LOSSES = 3
LINK_FLAPPING_WINDOW_S = 180
LINK_FLAPPING_STABLE_S = 60

Route = tuple[NodeId, ...]
"""The nodes that relay a connection, starting with the one that is dialled."""

DIRECT: Route = ()


class CheckLink(Message, frozen=True, tag=24):
    """Asks for a ``Ping``, because the link has been quiet."""


class LinkStalled(Message, frozen=True, tag=25):
    """Tells a node to avoid its direct link to the sender. Only one end may notice a stall."""


class ReachedNode(msgspec.Struct, frozen=True):
    """A node with which this one has a working session."""

    node: NodeId
    route: Route
    neighbours: frozenset[NodeId]


def choose_detour(
    to: NodeId, reached: Iterable[ReachedNode], tried: Iterable[Route], spread: int
) -> Route | None:
    """Returns a shortest relayed route to a node, other than the ``tried`` ones, or None.

    ``spread`` selects among routes of equal length, so that the relays share the traffic.
    """
    last_relays = (each for each in reached if to in each.neighbours)
    routes = {(*each.route, each.node) for each in last_relays}.difference(tried)
    usable = sorted(route for route in routes if to not in route)
    if not usable:
        return None
    hops = min(map(len, usable))
    shortest = [route for route in usable if len(route) == hops]
    return shortest[spread % len(shortest)]


class LinkHistory:
    """The recent failures of the direct link to one node. Times are in seconds."""

    def __init__(self) -> None:
        self._peer: Peer | None = None
        self._losses = deque[float](maxlen=LINK_FLAPPING_LOSSES)
        self._frames_received = 0
        self._missed_heartbeats = 0

    def on_heartbeat(self, frames_received: int) -> int:
        """Returns how many heartbeats have arrived since the count of frames last changed."""
        is_silent = frames_received == self._frames_received
        self._missed_heartbeats = self._missed_heartbeats + 1 if is_silent else 0
        self._frames_received = frames_received
        return self._missed_heartbeats

    def on_session_lost(self, peer: Peer, now: float) -> None:
        if peer != self._peer:  # A restart says nothing about the link.
            self._peer = peer
            self._losses.clear()
        self._losses.append(now)
        self._missed_heartbeats = 0

    def is_flapping(self, now: float) -> bool:
        is_full = len(self._losses) == LINK_FLAPPING_LOSSES
        return is_full and now - self._losses[0] < LINK_FLAPPING_WINDOW_S

    def stable_s(self, now: float) -> int:
        """Returns how long the link must work before a relayed session returns to it."""
        return LINK_FLAPPING_STABLE_S if self.is_flapping(now) else LINK_STABLE_S
