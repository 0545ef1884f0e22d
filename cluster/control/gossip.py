"""Drives the failure detector from a timer, and exchanges its gossip with other nodes."""

import asyncio
from collections.abc import Callable

from perdure.cluster.protocol.failure_detector import (
    AnnouncedState,
    Effect,
    FailureDetector,
    Gossip,
    NodeChanged,
    Replaced,
    SendGossip,
    UnknownNode,
)
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import Peer
from perdure.cluster.protocol.node_names import name_of
from perdure.cluster.transport.interface import Respond, Transport
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.limits import FD_TICK_MS
from perdure.core.structured_logging import logger

log = logger("membership")


class Gossiper:
    """Connects the failure detector to a timer and to the network.

    ``on_finding`` is called when a node changes state, an unknown node appears, or a newer process
    replaces this one.

    A stall of the event loop counts as a single tick, however long it lasts. Heartbeats that
    arrived during the stall haven't been read yet, so healthy nodes would otherwise look dead.
    """

    def __init__(
        self, detector: FailureDetector, transport: Transport, clock: Clock, entropy: Entropy
    ) -> None:
        self.detector = detector
        self.loop_lag_ms = 0
        self._transport = transport
        self._clock = clock
        self._entropy = entropy
        self._on_tick: list[Callable[[], None]] = []
        self.on_finding: Callable[[NodeChanged | Replaced | UnknownNode], None] = lambda _: None
        transport.serve(Gossip, self._on_gossip)
        transport.on_session(self._on_session)
        transport.on_port_closed(self._on_port_closed)

    def on_tick(self, callback: Callable[[], None]) -> None:
        """Registers a callback for each tick. It is called before the tick's messages are sent."""
        self._on_tick.append(callback)

    def set_members(self, nodes: list[NodeId]) -> None:
        """Replaces the list of nodes to watch."""
        self._perform(self.detector.set_members(nodes))

    async def run(self) -> None:
        """Ticks the failure detector every ``FD_TICK_MS`` until cancelled."""
        while True:
            asleep_at = self._clock.monotonic()
            await asyncio.sleep(FD_TICK_MS / 1000)
            late_ms = (self._clock.monotonic() - asleep_at) * 1000 - FD_TICK_MS
            self.loop_lag_ms = max(0, round(late_ms))
            self.detector.clocks.on_own_reading(self._clock.now_ms(), self._monotonic_ms())
            for callback in self._on_tick:
                callback()
            for node in self.detector.heard_since_tick():
                self._transport.note_heartbeat(node)
            self._perform(self.detector.tick(self._entropy.bits(64)))

    def stopping(self) -> None:
        """Announces that this node is shutting down and accepts no new partitions."""
        self.detector.intention = AnnouncedState.STOPPING
        self.detector.send_report_soon()

    def farewell(self) -> None:
        """Announces that this process has shut down cleanly."""
        self._perform(self.detector.leave())

    def _on_gossip(self, peer: Peer, gossip: Gossip, respond: Respond) -> None:
        # The detector takes the first heartbeat to be the sender's, so it must match the session.
        if gossip.beats and gossip.beats[0].writer == peer.writer:
            if gossip.report is not None and gossip.report.clock_ms:
                sent_at_ms = gossip.report.clock_ms
                self.detector.clocks.on_reading(peer.node, sent_at_ms, self._monotonic_ms())
            self._perform(self.detector.on_gossip(gossip))

    def _monotonic_ms(self) -> int:
        return round(self._clock.monotonic() * 1000)

    def _on_session(self, peer: Peer, is_up: bool) -> None:
        self._perform(self.detector.on_connection(peer.node, is_up))

    def _on_port_closed(self, node: NodeId) -> None:
        self._perform(self.detector.on_port_closed(node))

    def _perform(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, SendGossip):
                self._transport.send(effect.to, effect.gossip)
                continue
            if isinstance(effect, NodeChanged):
                log.info(
                    "membership.node.changed",
                    node=effect.node,
                    node_name=name_of(effect.node),
                    state=effect.state.value,
                )
            self.on_finding(effect)
