"""Tracks which peers this node can exchange messages with reliably.

A route that keeps failing can carry enough heartbeats to keep a node alive, but too few round trips
to complete a call. Gossip therefore *echoes* the last heartbeat that its recipient sent over their
own session, and a route is unstable if its echoes are often late.

Lateness is measured in this node's ticks, so a frozen or overloaded node doesn't blame its routes.
A frozen peer isn't blamed either, because its own heartbeat count reveals the pause afterwards.
"""

from collections.abc import Iterator

import msgspec

from perdure.cluster.protocol.log_types import NodeId

# An echo is late after half a second, plus the time that each end may wait before it gossips.
ROUTE_TRANSIT_TICKS = 2
# A route is unstable once its echo has been late on this many ticks. A brief stall adds fewer.
ROUTE_LATE_TICKS = 5
# A single outage must last longer, because finding another route causes one.
ROUTE_OUTAGE_TICKS = 10
# After six seconds, a route's late echoes are forgotten, and so is what a silent peer has reported.
ROUTE_MEMORY_TICKS = 24


class _Route(msgspec.Struct):
    """The route to one process. Fields that end in ``_at`` are this node's heartbeat counts."""

    received_count: int = 0
    heard_at: int = 0
    # 0 until the first echo.
    echoed_count: int = 0
    # The late ticks of the current outage, and those of recent earlier ones.
    late_ticks: int = 0
    earlier_late_ticks: int = 0
    late_at: int = 0
    # How far the peer's heartbeat count was behind this node's before the current outage.
    offset: int = 0
    outages: int = 0
    reported_unstable: tuple[NodeId, ...] = ()

    @property
    def is_unstable(self) -> bool:
        is_repeated = self.outages + bool(self.late_ticks) > 1
        limit = ROUTE_LATE_TICKS if is_repeated else ROUTE_OUTAGE_TICKS
        return self.earlier_late_ticks + self.late_ticks >= limit

    def on_timely_echo(self, count: int) -> None:
        """Ends any current outage, and remembers the part that a pause doesn't explain."""
        offset = self.heard_at - self.received_count
        # The counts can drift by one without any pause, because ticks aren't synchronized.
        paused_ticks = max(offset - self.offset - 1, 0)
        if self.late_ticks > paused_ticks:
            self.earlier_late_ticks += self.late_ticks - paused_ticks
            self.outages += 1
            self.late_at = count - 1
        elif count - self.late_at >= ROUTE_MEMORY_TICKS:
            self.earlier_late_ticks = self.outages = 0
        self.late_ticks, self.offset = 0, offset


class RouteStability:
    """The state of this node's routes, and what its peers report about theirs."""

    def __init__(self) -> None:
        self._count = 0
        self._routes: dict[NodeId, _Route] = {}

    def unstable(self) -> set[NodeId]:
        """Returns the peers whose routes are unstable."""
        return {node for node, each in self._routes.items() if each.is_unstable}

    def reports_against(self, node: NodeId) -> Iterator[tuple[NodeId, ...]]:
        """Yields each peer's recent list of unstable nodes, if it includes ``node``.

        A peer may have been cut off since it sent its list, so the nodes that have reported that
        peer in the meantime are added to it.
        """
        for peer, route in self._routes.items():
            is_recent = self._count - route.heard_at < ROUTE_MEMORY_TICKS
            if is_recent and node in route.reported_unstable:
                yield route.reported_unstable + tuple(
                    other
                    for other, later in self._routes.items()
                    if later.heard_at > route.heard_at and peer in later.reported_unstable
                )

    def echo_for(self, node: NodeId) -> int:
        """Returns the heartbeat count to echo to a peer, or 0 if it hasn't sent any."""
        route = self._routes.get(node)
        return route.received_count if route is not None else 0

    def on_gossip(self, node: NodeId, count: int, echo: int, unstable: tuple[NodeId, ...]) -> None:
        """Records the gossip that a peer sent with its heartbeat ``count``."""
        route = self._routes.setdefault(node, _Route())
        route.received_count, route.heard_at = count, self._count
        route.echoed_count, route.reported_unstable = echo, unstable

    def forget(self, node: NodeId) -> None:
        """Discards the history of a peer that has restarted or been removed."""
        self._routes.pop(node, None)

    def tick(self, count: int, gossip_ticks: int) -> None:
        """Checks for late echoes.

        Args:
            count: The last heartbeat that this node has sent.
            gossip_ticks: The longest interval between two messages to the same peer.
        """
        self._count = count
        for route in self._routes.values():
            if 0 < route.echoed_count <= count - 2 * gossip_ticks - ROUTE_TRANSIT_TICKS:
                route.late_ticks += 1
            else:
                route.on_timely_echo(count)
