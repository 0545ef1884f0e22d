"""Measures how long nodes have been silent, and how long partitions have had no leader.

The times are for operators only. The failure detector counts ticks instead, which fall behind the
clock whenever the event loop is late.
"""

from perdure.cluster.protocol.controller import View, acting_leader
from perdure.cluster.protocol.failure_detector import Role
from perdure.cluster.protocol.log_types import NodeId
from perdure.core.clock import Clock


class OutageTimes:
    """Tracks outage durations. Call ``observe`` on every tick of the failure detector."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._started_at = clock.monotonic()
        self._heard_at: dict[NodeId, float] = {}
        self._led_at: dict[int, float] = {}

    def observe(self, view: View) -> None:
        """Records which nodes have just sent a heartbeat, and which partitions have a leader."""
        now = self._clock.monotonic()
        for node in view.nodes:
            if view.detector.has_fresh_heartbeat(node):
                self._heard_at[node] = now
        for partition in view.partitions:
            report = acting_leader(view, partition)
            if report is not None and report.role is Role.LEADER:
                self._led_at[partition] = now

    def has_heard(self, node: NodeId) -> bool:
        """Returns whether the node has been heard from since this process started."""
        return node in self._heard_at

    def silent_ms(self, node: NodeId) -> int:
        """Returns the time since the node's last heartbeat.

        If none has arrived yet, the time is measured from the start of this process.
        """
        return self._since_ms(self._heard_at.get(node, self._started_at))

    def leaderless_ms(self, partition: int) -> int:
        """Returns the time since the partition last had a leader.

        If no leader has been seen yet, the time is measured from the start of this process.
        """
        return self._since_ms(self._led_at.get(partition, self._started_at))

    def _since_ms(self, at: float) -> int:
        return round((self._clock.monotonic() - at) * 1000)
