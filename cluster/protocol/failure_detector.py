"""A gossip-based heartbeat failure detector.

On every tick, a node increments its heartbeat counter and sends the highest known counter of each
node to a few random peers. The fan-out grows with the cluster, so updates reach all nodes within a
few ticks. A node is dead if its counter hasn't increased for ``FD_DEAD_TICKS``. Counters never
decrease, so an outdated message can't revive a dead node.

Silence is measured in the receiver's ticks rather than in elapsed time. A frozen process doesn't
tick, so it doesn't declare all its peers dead when it wakes up.

The result is only a hint. It determines when nodes act, but safety never depends on it.
"""

from collections.abc import Iterable
from enum import Enum, IntEnum

import msgspec

from perdure.cluster.protocol.clock_comparison import ClockComparison
from perdure.cluster.protocol.log_types import NodeId, Writer
from perdure.cluster.protocol.message_codec import Message
from perdure.cluster.protocol.route_stability import RouteStability
from perdure.core.limits import (
    FD_DEAD_TICKS,
    FD_ISOLATED_TICKS,
    FD_PORT_CLOSED_TICKS,
    FD_RESET_TICKS,
    FD_SUSPECT_TICKS,
)

# The minimum gossip fan-out. The fan-out grows by one each time the cluster doubles in size.
FD_PEERS_PER_TICK = 2
# Once a second, a node reports the state of its replicas to every live peer.
FD_REPORT_TICKS = 4
# A live node is unreachable after eight seconds without a session, which allows for a dial that
# times out and the backoff after it.
FD_UNREACHABLE_TICKS = 32


class AnnouncedState(IntEnum):
    """The state that a node announces in its heartbeats."""

    WELL = 0
    STOPPING = 1
    # Other nodes should take over this node's partitions.
    FAILING_OVER = 2
    # The process has shut down cleanly.
    GONE = 3


class NodeState(Enum):
    """The state of a node, as the failure detector sees it.

    A node is ``SUSPECT`` while its first heartbeat is awaited, and for a while after it reappears
    without having restarted. It keeps the partitions that it leads, but is given no new ones.
    """

    DEAD = "dead"
    SUSPECT = "suspect"
    ALIVE = "alive"
    STOPPING = "stopping"
    FAILING_OVER = "failing_over"

    @property
    def is_gone(self) -> bool:
        """True if other nodes may take over leadership of the node's partitions."""
        return self in (NodeState.DEAD, NodeState.FAILING_OVER)


class Role(IntEnum):
    """A node's role in a partition."""

    FOLLOWER = 0
    CANDIDATE = 1
    LEADER = 2
    ABSENT = 3  # in the replica set, but without usable tables


class ReplicaReport(msgspec.Struct, frozen=True, array_like=True):
    """The status of a node's replica of one partition."""

    partition: int
    role: Role
    # A follower reports the last epoch in which it stepped down or abandoned its claim.
    epoch: int
    applied_lsn: int
    durable_lsn: int
    # The digest covers the tables as of this LSN. Both are 0 if no digest has been computed.
    digest_lsn: int = 0
    digest: int = 0
    # The epoch of the last applied record. It is 0 unless the partition's register has witnesses.
    applied_epoch: int = 0
    # Starts at 1 in each process, and increases whenever the replica gives up its tables. It is 0
    # if the release doesn't report it.
    tables_generation: int = 0
    # The LSN for which a digest is being computed, or 0. Releases before 0.13.0 always send 0.
    hashing_lsn: int = 0
    # Whether ``digest`` covers the rows byte for byte (see ``table_digests.py``).
    is_digest_exact: bool = False
    # Starts at 1 for each digest, and increases as it is computed. Release 0.13.0 always sends 0.
    hashing_step: int = 0
    # An estimate of how much of the tables that digest covers so far.
    hashed_percent: int = 0


class BackupSettings(msgspec.Struct, frozen=True, array_like=True):
    """Checksums of the backup settings that all nodes must share. 0 stands for an unset one."""

    destination: int
    # The key that encrypts new objects.
    key: int


class Report(msgspec.Struct, frozen=True, array_like=True):
    """A status report that is piggybacked on some of a node's heartbeats."""

    loop_lag_ms: int = 0
    is_disk_unfit: bool = False
    replicas: tuple[ReplicaReport, ...] = ()
    # The highest apply version that the node supports (see engine/DESIGN.md). It is 1 until the
    # node has reported.
    apply_version: int = 1
    # The sender's wall clock, or 0 until it has reported.
    clock_ms: int = 0
    # The event loop's CPU usage in percent of a core, or 0 if the release doesn't report it.
    busy_percent: int = 0
    is_read_only: bool = False
    # None if the release doesn't report them.
    backup_settings: BackupSettings | None = None
    # True from the moment that the node is asked to stop. Only the cluster status reads this. The
    # node can still take over partitions until it announces ``AnnouncedState.STOPPING``.
    is_stopping: bool = False


class HeartbeatCounter(msgspec.Struct, frozen=True, array_like=True):
    """The highest heartbeat count that the sender has seen for a process."""

    writer: Writer
    count: int
    intention: AnnouncedState


class Gossip(Message, frozen=True, tag=0x0201):
    """A message with the sender's heartbeat, optionally followed by its peers' latest ones."""

    beats: tuple[HeartbeatCounter, ...]
    report: Report | None = None
    # The last heartbeat count that the recipient itself sent to the sender, or 0.
    echo: int = 0
    # The nodes that are dead to the sender, or to which it has no stable route.
    unstable: tuple[NodeId, ...] = ()


class SendGossip(msgspec.Struct, frozen=True):
    """An instruction to send ``gossip`` to the node ``to``, without retrying."""

    to: NodeId
    gossip: Gossip


class NodeChanged(msgspec.Struct, frozen=True):
    """An event that the failure detector emits when a peer changes state or restarts."""

    node: NodeId
    writer: Writer | None
    state: NodeState


class Replaced(msgspec.Struct, frozen=True):
    """Another process has taken over this node's identity, so this process must exit."""

    by: Writer


class UnknownNode(msgspec.Struct, frozen=True):
    """Gossip arrived from an unknown node, so the caller should reread the node registers."""

    node: NodeId


Effect = SendGossip | NodeChanged | Replaced | UnknownNode


class _Peer(msgspec.Struct):
    """The failure detector's record of another node: its latest heartbeat, report and state.

    The pair ``(writer.generation, count)`` never decreases.
    """

    writer: Writer | None = None
    count: int = 0
    intention: AnnouncedState = AnnouncedState.WELL
    silent_ticks: int = 0
    state: NodeState = NodeState.SUSPECT
    suspect_ticks_left: int = 0
    is_disconnected: bool = False
    is_port_closed: bool = False
    has_session: bool = False
    ticks_without_session: int = 0  # counted only while the node isn't dead
    has_heartbeat: bool = False
    has_reported: bool = False
    report: Report = Report()
    replicas: dict[int, ReplicaReport] = {}

    def set_report(self, report: Report) -> None:
        self.report = report
        self.replicas = {replica.partition: replica for replica in report.replicas}


_UNKNOWN = _Peer(state=NodeState.DEAD)  # stands in for non-members


class FailureDetector:
    """One node's view of which nodes are alive.

    Call ``tick`` every ``FD_TICK_MS``. Missed ticks must be skipped rather than made up.
    """

    def __init__(self, me: Writer, members: Iterable[NodeId]) -> None:
        self.me = me
        self.intention = AnnouncedState.WELL
        self.conflicts = 0
        self.clocks = ClockComparison(me.node)
        self.routes = RouteStability()
        # While this is set, the node asks its peers to take over its partitions.
        self.is_flapping = False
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
        """True if this node appears to be cut off from the rest of the cluster.

        Either no gossip is arriving, or the gossip lacks this node's recent heartbeats, which means
        that the peers can't hear it. In a two-node cluster this is always False, because neither
        node can tell which of them is cut off.
        """
        if len(self._peers) < 2:
            return False
        return max(self._ticks_without_gossip, self._count - self._echoed_count) > FD_ISOLATED_TICKS

    @property
    def hears_majority(self) -> bool:
        """True if a majority of the nodes, including this one, aren't considered dead."""
        dead = sum(peer.state is NodeState.DEAD for peer in self._peers.values())
        return 2 * dead <= len(self._peers)

    @property
    def has_compared_clocks(self) -> bool:
        """True once this node has finished waiting for its peers' clock readings at startup.

        The wait ends when every peer has reported or is dead, or after ``FD_ISOLATED_TICKS``. Until
        then, the node doesn't claim vacant partitions.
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
        """Returns the identity of a node's latest known process."""
        return self._find(node).writer

    def is_gone(self, writer: Writer) -> bool:
        """Returns whether the given process is dead, has been superseded or is failing over."""
        if writer.node == self.me.node:
            return writer != self.me
        latest = self.writer(writer.node)
        if latest is not None and latest.generation > writer.generation:
            return True
        return self.state(writer.node).is_gone

    def has_fresh_heartbeat(self, node: NodeId) -> bool:
        """Returns whether the node's heartbeat counter has increased since the last tick."""
        peer = self._find(node)
        return peer.has_heartbeat and peer.silent_ticks == 0

    def heard_since_tick(self) -> list[NodeId]:
        """Returns the peers that have a fresh heartbeat."""
        return list(filter(self.has_fresh_heartbeat, self._peers))

    def has_left(self, writer: Writer) -> bool:
        """Returns whether the given process has announced a clean shutdown."""
        peer = self._find(writer.node)
        return peer.writer == writer and peer.intention is AnnouncedState.GONE

    def alive(self) -> list[NodeId]:
        """Returns the sorted ids of the nodes that are ``ALIVE``, which may include this one."""
        nodes = [node for node, peer in self._peers.items() if peer.state is NodeState.ALIVE]
        if self._own_intention() is AnnouncedState.WELL:
            nodes.append(self.me.node)
        return sorted(nodes)

    def unreachable(self) -> list[NodeId]:
        """Returns the nodes whose heartbeats arrive, but to which no session can be opened."""
        return sorted(
            node
            for node, peer in self._peers.items()
            if peer.ticks_without_session >= FD_UNREACHABLE_TICKS
        )

    def unstable(self) -> tuple[NodeId, ...]:
        """Returns the peers that are dead, or to which this node has no stable route."""
        dead = (node for node, peer in self._peers.items() if peer.state is NodeState.DEAD)
        return tuple(sorted(self.routes.unstable().union(dead)))

    def report_of(self, node: NodeId) -> Report:
        """Returns a node's latest status report, or an empty report if none has arrived."""
        return self._find(node).report

    def has_reported(self, node: NodeId) -> bool:
        """Returns whether a report of the node has arrived since this process started."""
        return self.report_of(node) != Report()

    def set_report(self, report: Report) -> None:
        """Sets the status report to attach to this node's future heartbeats."""
        self._own.set_report(report)

    def replica_report(self, writer: Writer, partition: int) -> ReplicaReport | None:
        """Returns the status that the process ``writer`` last reported for a partition.

        Returns None if there is no such report, or if the node has restarted since.
        """
        peer = self._find(writer.node)
        return peer.replicas.get(partition) if peer.writer == writer else None

    # --- Events ---------------------------------------------------------------------------------

    def set_members(self, nodes: Iterable[NodeId]) -> list[Effect]:
        """Replaces the set of nodes to monitor, and reports each removed node as dead."""
        peers = {node for node in nodes if node != self.me.node}
        effects: list[Effect] = []
        for node in sorted(set(self._peers) - peers):
            del self._peers[node]
            self.routes.forget(node)
            self._reported_at.pop(node, None)
            effects.append(NodeChanged(node, None, NodeState.DEAD))
        for node in sorted(peers - set(self._peers)):
            self._peers[node] = _Peer()
        self.clocks.set_members(peers)
        return effects

    def tick(self, draw: int) -> list[Effect]:
        """Increments the heartbeat counter, updates the peers' states and emits gossip.

        ``draw`` supplies 64 random bits for choosing the recipients.
        """
        gossips_with_all = _fan_out(len(self._peers)) >= len(self._peers)
        self.routes.tick(self._count, 1 if gossips_with_all else FD_REPORT_TICKS)
        self._count += 1
        self._ticks_without_gossip += 1
        effects: list[Effect] = []
        for node, peer in self._peers.items():
            peer.silent_ticks += 1
            peer.suspect_ticks_left = max(0, peer.suspect_ticks_left - 1)
            self._update_state(node, peer, effects)
            lacks_session = not peer.has_session and peer.state is not NodeState.DEAD
            peer.ticks_without_session = peer.ticks_without_session + 1 if lacks_session else 0
        beats, unstable = self._beats(), self.unstable()
        for to in self._choose_recipients(draw):
            gossip = Gossip(beats, self._due_report(to), self.routes.echo_for(to), unstable)
            effects.append(SendGossip(to, gossip))
        # Reports aren't forwarded. In a large cluster, a peer that waited to be chosen at random
        # could go without one for so long that it would depose a healthy leader.
        for to, peer in self._peers.items():
            if peer.state is not NodeState.DEAD and (report := self._due_report(to)) is not None:
                gossip = Gossip(beats[:1], report, self.routes.echo_for(to), unstable)
                effects.append(SendGossip(to, gossip))
        return effects

    def on_gossip(self, gossip: Gossip) -> list[Effect]:
        """Updates the peers' states from the heartbeats and report in a gossip message."""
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
        if gossip.beats[0].writer == peer.writer:
            self.routes.on_gossip(sender, gossip.beats[0].count, gossip.echo, gossip.unstable)
        for beat in gossip.beats[1:]:
            self._merge_beat(beat, is_direct=False, effects=effects)
        return effects

    def on_connection(self, node: NodeId, is_up: bool) -> list[Effect]:
        """Records that a peer connected or disconnected. A disconnected peer times out sooner."""
        peer = self._peers.get(node)
        if peer is None:
            return []
        peer.has_session = is_up
        peer.is_disconnected = not is_up
        peer.is_port_closed = peer.is_port_closed and not is_up
        effects: list[Effect] = []
        self._update_state(node, peer, effects)
        return effects

    def on_port_closed(self, node: NodeId) -> list[Effect]:
        """Records that a connection to the node was refused, which shortens its timeout.

        This usually means that the process has exited. It isn't declared dead outright, because the
        address may simply be wrong, in which case other nodes still forward its heartbeats.
        """
        peer = self._peers.get(node)
        if peer is None:
            return []
        peer.is_disconnected = peer.is_port_closed = True
        effects: list[Effect] = []
        self._update_state(node, peer, effects)
        return effects

    def send_report_soon(self) -> None:
        """Makes the next tick send the status report to every live peer, even if it isn't due."""
        self._reported_at.clear()

    def leave(self) -> list[Effect]:
        """Marks this node as ``GONE``, and returns the gossip that announces its clean shutdown."""
        self.intention = AnnouncedState.GONE
        # Peers ignore a heartbeat unless its count is new.
        self._count += 1
        return [SendGossip(node, Gossip((self._own_beat(),))) for node in sorted(self._peers)]

    # --- Internals ------------------------------------------------------------------------------

    def _find(self, node: NodeId) -> _Peer:
        return self._own if node == self.me.node else self._peers.get(node, _UNKNOWN)

    def _merge_beat(
        self, beat: HeartbeatCounter, *, is_direct: bool, effects: list[Effect]
    ) -> bool:
        """Updates what is known about a node from one of its heartbeats.

        ``is_direct`` is true if the heartbeat came from that node itself, rather than through
        another one. In that case, the result is whether the status report in the same message is
        recent enough to use.
        """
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
            # A forwarded count may be arbitrarily old. Only an increase proves the node alive.
            effects.append(NodeChanged(node, beat.writer, peer.state))
            return True
        peer.silent_ticks = 0
        peer.has_heartbeat = True
        if is_direct:
            peer.is_disconnected = peer.is_port_closed = False
        if is_new_run:
            peer.suspect_ticks_left = 0
            peer.set_report(Report())
            self.routes.forget(node)
        elif peer.state.is_gone:
            # A node that reappears without a restart may be flapping, so don't give it work yet.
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
        if self.intention is AnnouncedState.WELL and (self.is_isolated or self.is_flapping):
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
        """Returns the status report for ``to`` and marks it as sent, or None if none is due."""
        last = self._reported_at.get(to)
        if last is not None and self._count - last < FD_REPORT_TICKS:
            return None
        self._reported_at[to] = self._count
        return self._own.report

    def _choose_recipients(self, draw: int) -> list[NodeId]:
        """Picks random live peers to gossip to, plus a dead one in case it is reachable again."""
        living = sorted(n for n, peer in self._peers.items() if peer.state is not NodeState.DEAD)
        dead = sorted(n for n, peer in self._peers.items() if peer.state is NodeState.DEAD)
        chosen: list[NodeId] = []
        for nodes, count in ((living, _fan_out(len(living))), (dead, 1)):
            for _ in range(min(count, len(nodes))):
                draw, index = divmod(draw, len(nodes))
                chosen.append(nodes.pop(index))
        return chosen


def _fan_out(peers: int) -> int:
    return max(FD_PEERS_PER_TICK, peers.bit_length() + 1)


_STATES = {
    AnnouncedState.WELL: NodeState.ALIVE,
    AnnouncedState.STOPPING: NodeState.STOPPING,
    AnnouncedState.FAILING_OVER: NodeState.FAILING_OVER,
    AnnouncedState.GONE: NodeState.DEAD,
}
