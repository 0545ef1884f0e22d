"""Decides which nodes are alive, from heartbeats that nodes exchange by gossip.

Each node counts its own ticks. On each tick it sends the highest count that it knows of every node
to some others: to two, or to more in large clusters, so that news reaches all nodes within a few
ticks. If a node's count doesn't grow for ``FD_DEAD_TICKS``, the node is dead. Counts only grow, so
a delayed message can't make a dead node look alive.

Silence is measured in ticks of the receiver. A node that was paused has counted no ticks meanwhile,
so it deposes no others when it wakes up.

The result is only a hint: it decides when nodes act, and safety never depends on it.
"""

from collections.abc import Iterable
from enum import Enum, IntEnum

import msgspec

from perdure.cluster.protocol.clock_comparison import ClockComparison
from perdure.cluster.protocol.log_types import NodeId, Writer
from perdure.cluster.protocol.message_codec import Message
from perdure.core.limits import (
    FD_DEAD_TICKS,
    FD_ISOLATED_TICKS,
    FD_PORT_CLOSED_TICKS,
    FD_RESET_TICKS,
    FD_SUSPECT_TICKS,
)

# Nodes that get a heartbeat per tick, at least. There is one more each time that the cluster
# doubles.
FD_PEERS_PER_TICK = 2
# Once a second, a heartbeat also reports the replicas that its sender runs.
FD_REPORT_TICKS = 4


class AnnouncedState(IntEnum):
    """A node's announcement about itself.

    ``FAILING_OVER``: others should take over its partitions. ``GONE``: this run of the process has
    ended cleanly.
    """

    WELL = 0
    STOPPING = 1
    FAILING_OVER = 2
    GONE = 3


class NodeState(Enum):
    """The observed state of a node. A ``SUSPECT`` node is neither deposed nor given work."""

    DEAD = "dead"
    SUSPECT = "suspect"
    ALIVE = "alive"
    STOPPING = "stopping"
    FAILING_OVER = "failing_over"

    @property
    def is_gone(self) -> bool:
        """True if others may take over the partitions that the node leads."""
        return self in (NodeState.DEAD, NodeState.FAILING_OVER)


class Role(IntEnum):
    """A node's part in a partition. A follower reports the last epoch that it led."""

    FOLLOWER = 0
    CANDIDATE = 1
    LEADER = 2
    ABSENT = 3  # in the replica set, but without usable tables


class ReplicaReport(msgspec.Struct, frozen=True, array_like=True):
    """A node's report on its replica of one partition.

    ``digest``: of its tables as of record ``digest_lsn``; 0 if it has computed none.
    ``applied_epoch``: of record ``applied_lsn``; 0 unless the partition's register has witnesses.
    """

    partition: int
    role: Role
    epoch: int
    applied_lsn: int
    durable_lsn: int
    digest_lsn: int = 0
    digest: int = 0
    applied_epoch: int = 0


class Report(msgspec.Struct, frozen=True, array_like=True):
    """Details that a node adds to some of its heartbeats.

    ``apply_version``: the latest one that the node knows (see ``engine/DESIGN.md``). Releases
    that report none know version 1. ``clock_ms``: the sender's wall clock. ``busy_percent``: the
    share of a core that its event loop uses. Releases that don't send these two report 0.
    """

    loop_lag_ms: int = 0
    is_disk_unfit: bool = False
    replicas: tuple[ReplicaReport, ...] = ()
    apply_version: int = 1
    clock_ms: int = 0
    busy_percent: int = 0
    is_read_only: bool = False


class HeartbeatCounter(msgspec.Struct, frozen=True, array_like=True):
    """The highest count that the sender knows of one run of a node."""

    writer: Writer
    count: int
    intention: AnnouncedState


class Gossip(Message, frozen=True, tag=0x0201):
    """Heartbeats: the sender's own one first, then those that it knows of other nodes."""

    beats: tuple[HeartbeatCounter, ...]
    report: Report | None = None


class SendGossip(msgspec.Struct, frozen=True):
    """Send the message once, if the node is connected."""

    to: NodeId
    gossip: Gossip


class NodeChanged(msgspec.Struct, frozen=True):
    """The node has a new state, or a new run of its process."""

    node: NodeId
    writer: Writer | None
    state: NodeState


class Replaced(msgspec.Struct, frozen=True):
    """A later run of this node exists, so this process must end."""

    by: Writer


class UnknownNode(msgspec.Struct, frozen=True):
    """A node that isn't a known member sent gossip: read the registers again."""

    node: NodeId


Effect = SendGossip | NodeChanged | Replaced | UnknownNode


class _Peer(msgspec.Struct):
    """The latest information about one other node. (generation, count) only grows."""

    writer: Writer | None = None
    count: int = 0
    intention: AnnouncedState = AnnouncedState.WELL
    silent_ticks: int = 0
    state: NodeState = NodeState.SUSPECT
    suspect_ticks_left: int = 0
    is_disconnected: bool = False
    is_port_closed: bool = False
    has_heartbeat: bool = False
    has_reported: bool = False
    report: Report = Report()
    replicas: dict[int, ReplicaReport] = {}

    def set_report(self, report: Report) -> None:
        self.report = report
        self.replicas = {replica.partition: replica for replica in report.replicas}


_UNKNOWN = _Peer(state=NodeState.DEAD)  # what is known of a node that isn't a member


class FailureDetector:
    """One node's view of the others. ``tick`` is called every ``FD_TICK_MS``, never to catch up."""

    def __init__(self, me: Writer, members: Iterable[NodeId]) -> None:
        self.me = me
        self.intention = AnnouncedState.WELL
        self.conflicts = 0
        self.clocks = ClockComparison(me.node)
        self._own = _Peer(me)
        self._count = 0
        self._echoed_count = 0
        self._ticks_without_gossip = 0
        self._peers: dict[NodeId, _Peer] = {}
        self._reported_at: dict[NodeId, int] = {}
        self.set_members(members)

    # --- Observed states ------------------------------------------------------------------------

    @property
    def is_isolated(self) -> bool:
        """True if this node has received nothing for long, or its own count hasn't come back.

        With two nodes it is always False, because neither can know which of them is cut off.
        """
        if len(self._peers) < 2:
            return False
        return max(self._ticks_without_gossip, self._count - self._echoed_count) > FD_ISOLATED_TICKS

    @property
    def hears_majority(self) -> bool:
        """True if this node and those that it doesn't consider dead are more than half of all."""
        dead = sum(peer.state is NodeState.DEAD for peer in self._peers.values())
        return 2 * dead <= len(self._peers)

    @property
    def has_compared_clocks(self) -> bool:
        """True if this node knows the time well enough to lead.

        A starting node first waits for the clocks of the others, for as long as it takes to find
        out which of them are up.
        """
        return self._count > FD_ISOLATED_TICKS or all(
            peer.has_reported or peer.state is NodeState.DEAD for peer in self._peers.values()
        )

    def state(self, node: NodeId) -> NodeState:
        """Returns a node's state. A node that isn't a member is dead."""
        if node == self.me.node:
            return _STATES[self._own_intention()]
        return self._find(node).state

    def writer(self, node: NodeId) -> Writer | None:
        """Returns the latest known run of a node's process."""
        return self._find(node).writer

    def is_gone(self, writer: Writer) -> bool:
        """True if this run of a process has ended, or others may take over from it."""
        if writer.node == self.me.node:
            return writer != self.me
        latest = self.writer(writer.node)
        if latest is not None and latest.generation > writer.generation:
            return True
        return self.state(writer.node).is_gone

    def has_fresh_heartbeat(self, node: NodeId) -> bool:
        """True if the node's count has grown since the last tick."""
        peer = self._find(node)
        return peer.has_heartbeat and peer.silent_ticks == 0

    def has_left(self, writer: Writer) -> bool:
        """True if this run of a process has announced that it ended cleanly."""
        peer = self._find(writer.node)
        return peer.writer == writer and peer.intention is AnnouncedState.GONE

    def alive(self) -> list[NodeId]:
        """Returns the nodes that may get work, by id. This node is included if it is well."""
        nodes = [node for node, peer in self._peers.items() if peer.state is NodeState.ALIVE]
        if self._own_intention() is AnnouncedState.WELL:
            nodes.append(self.me.node)
        return sorted(nodes)

    def report_of(self, node: NodeId) -> Report:
        """Returns the latest report of a node, or an empty one."""
        return self._find(node).report

    def set_report(self, report: Report) -> None:
        """Sets the report that this node sends from now on."""
        self._own.set_report(report)

    def replica_report(self, writer: Writer, partition: int) -> ReplicaReport | None:
        """Returns the report on a replica, unless a later run of its node is known."""
        peer = self._find(writer.node)
        return peer.replicas.get(partition) if peer.writer == writer else None

    # --- Events ---------------------------------------------------------------------------------

    def set_members(self, nodes: Iterable[NodeId]) -> list[Effect]:
        """Replaces the list of members with that of the registers."""
        peers = {node for node in nodes if node != self.me.node}
        effects: list[Effect] = []
        for node in sorted(set(self._peers) - peers):
            del self._peers[node]
            self._reported_at.pop(node, None)
            effects.append(NodeChanged(node, None, NodeState.DEAD))
        for node in sorted(peers - set(self._peers)):
            self._peers[node] = _Peer()
        self.clocks.set_members(peers)
        return effects

    def tick(self, draw: int) -> list[Effect]:
        """Counts a tick and returns the gossip to send. ``draw``: 64 random bits."""
        self._count += 1
        self._ticks_without_gossip += 1
        effects: list[Effect] = []
        for node, peer in self._peers.items():
            peer.silent_ticks += 1
            peer.suspect_ticks_left = max(0, peer.suspect_ticks_left - 1)
            self._update_state(node, peer, effects)
        beats = self._beats()
        for to in self._choose_recipients(draw):
            effects.append(SendGossip(to, Gossip(beats, self._due_report(to))))
        return effects

    def on_gossip(self, gossip: Gossip) -> list[Effect]:
        """Merges a received message."""
        sender = gossip.beats[0].writer.node
        if sender not in self._peers:
            return [UnknownNode(sender)] if sender != self.me.node else []
        self._ticks_without_gossip = 0
        effects: list[Effect] = []
        peer = self._peers[sender]
        is_current = self._merge_beat(gossip.beats[0], is_direct=True, effects=effects)
        if is_current and gossip.report is not None:
            peer.has_reported = True
            peer.set_report(gossip.report)
        for beat in gossip.beats[1:]:
            self._merge_beat(beat, is_direct=False, effects=effects)
        return effects

    def on_connection(self, node: NodeId, is_up: bool) -> list[Effect]:
        """Notes that a connection was made or lost. A lost one shortens the timeout."""
        peer = self._peers.get(node)
        if peer is None:
            return []
        peer.is_disconnected = not is_up
        peer.is_port_closed = peer.is_port_closed and not is_up
        effects: list[Effect] = []
        self._update_state(node, peer, effects)
        return effects

    def on_port_closed(self, node: NodeId) -> list[Effect]:
        """Notes that the node's machine refuses connections, because no process listens there.

        The process has ended, or is about to. But if other nodes still forward its heartbeats, only
        the address was wrong.
        """
        peer = self._peers.get(node)
        if peer is None:
            return []
        peer.is_disconnected = peer.is_port_closed = True
        effects: list[Effect] = []
        self._update_state(node, peer, effects)
        return effects

    def send_report_soon(self) -> None:
        """Adds the report to the next messages, because others wait for a change in it."""
        self._reported_at.clear()

    def leave(self) -> list[Effect]:
        """Returns the last messages of a process that ends cleanly."""
        self.intention = AnnouncedState.GONE
        self._count += 1
        return [SendGossip(node, Gossip((self._own_beat(),))) for node in sorted(self._peers)]

    # --- Internals ------------------------------------------------------------------------------

    def _find(self, node: NodeId) -> _Peer:
        return self._own if node == self.me.node else self._peers.get(node, _UNKNOWN)

    def _merge_beat(
        self, beat: HeartbeatCounter, *, is_direct: bool, effects: list[Effect]
    ) -> bool:
        """Returns True if the beat is at least as recent as the known one."""
        node = beat.writer.node
        if node == self.me.node:
            self._merge_own_beat(beat, effects)
            return False
        peer = self._peers.get(node)
        if peer is None:
            return False
        known = peer.writer
        if known is not None:
            lead = beat.writer.generation - known.generation
            if lead == 0:
                if beat.writer != known:
                    self.conflicts += 1
                    return False
                lead = beat.count - peer.count
            if lead < 0:
                return False
            if lead == 0 and (peer.has_heartbeat or not is_direct):
                return is_direct  # another node forwarded this beat earlier
        peer.writer, peer.count, peer.intention = beat.writer, beat.count, beat.intention
        is_new_run = known is not None and known != beat.writer
        if known is None and not is_direct:
            # The count may be old: only a higher one later proves that the node is alive.
            effects.append(NodeChanged(node, beat.writer, peer.state))
            return True
        peer.silent_ticks = 0
        peer.has_heartbeat = True
        if is_direct:
            peer.is_disconnected = peer.is_port_closed = False
        if is_new_run:
            peer.suspect_ticks_left = 0
            peer.set_report(Report())
        elif peer.state.is_gone:
            peer.suspect_ticks_left = FD_SUSPECT_TICKS
        self._update_state(node, peer, effects, is_changed=is_new_run or known is None)
        return True

    def _merge_own_beat(self, beat: HeartbeatCounter, effects: list[Effect]) -> None:
        if beat.writer == self.me:
            self._echoed_count = max(self._echoed_count, beat.count)
        elif beat.writer.generation >= self.me.generation:
            effects.append(Replaced(beat.writer))

    def _update_state(
        self, node: NodeId, peer: _Peer, effects: list[Effect], *, is_changed: bool = False
    ) -> None:
        timeout_ticks = FD_RESET_TICKS if peer.is_disconnected else FD_DEAD_TICKS
        if peer.is_port_closed:
            timeout_ticks = FD_PORT_CLOSED_TICKS
        if not peer.has_heartbeat:
            timeout_ticks = FD_ISOLATED_TICKS  # new nodes may need this long to connect
        if peer.intention is AnnouncedState.GONE or peer.silent_ticks >= timeout_ticks:
            state = NodeState.DEAD
        elif peer.intention is AnnouncedState.FAILING_OVER:
            state = NodeState.FAILING_OVER
        elif peer.suspect_ticks_left > 0 or not peer.has_heartbeat:
            state = NodeState.SUSPECT
        else:
            state = _STATES[peer.intention]
        if state is not peer.state or is_changed:
            peer.state = state
            effects.append(NodeChanged(node, peer.writer, state))

    def _own_intention(self) -> AnnouncedState:
        if self.intention is AnnouncedState.WELL and self.is_isolated:
            return AnnouncedState.FAILING_OVER
        return self.intention

    def _own_beat(self) -> HeartbeatCounter:
        return HeartbeatCounter(self.me, self._count, self._own_intention())

    def _beats(self) -> tuple[HeartbeatCounter, ...]:
        known = sorted(self._peers.items())
        return (
            self._own_beat(),
            *(
                HeartbeatCounter(p.writer, p.count, p.intention)
                for _, p in known
                if p.writer is not None
            ),
        )

    def _due_report(self, to: NodeId) -> Report | None:
        """Returns the report, unless the node got it a short time ago."""
        last = self._reported_at.get(to)
        if last is not None and self._count - last < FD_REPORT_TICKS:
            return None
        self._reported_at[to] = self._count
        return self._own.report

    def _choose_recipients(self, draw: int) -> list[NodeId]:
        """Chooses some live nodes, and one dead one that may have become reachable again."""
        living = sorted(n for n, peer in self._peers.items() if peer.state is not NodeState.DEAD)
        dead = sorted(n for n, peer in self._peers.items() if peer.state is NodeState.DEAD)
        chosen: list[NodeId] = []
        fan_out = max(FD_PEERS_PER_TICK, len(living).bit_length() + 1)
        for nodes, count in ((living, fan_out), (dead, 1)):
            for _ in range(min(count, len(nodes))):
                draw, index = divmod(draw, len(nodes))
                chosen.append(nodes.pop(index))
        return chosen


_STATES = {
    AnnouncedState.WELL: NodeState.ALIVE,
    AnnouncedState.STOPPING: NodeState.STOPPING,
    AnnouncedState.FAILING_OVER: NodeState.FAILING_OVER,
    AnnouncedState.GONE: NodeState.DEAD,
}
