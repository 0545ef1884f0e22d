"""Compares the wall clocks of the nodes, and finds those that are wrong.

A leader's clock stamps records, ends retention and fires delayed calls. So a node whose clock is
far from the others' uses their time, and leads only if no other node can. The right time is the
median of all known clocks. If the two in the middle are far apart, no majority knows the time, and
neither of them counts as wrong.

A clock is kept as its distance to this process's monotonic clock. So a clock that jumps changes
only its own value, and the last value of a dead node still counts.
"""

from collections import deque
from collections.abc import Collection

import msgspec

from perdure.cluster.protocol.log_types import NodeId

# Others lead instead of a node whose clock is further from theirs than this. Synchronized clocks
# differ by milliseconds, and a heartbeat is rarely late by seconds.
CLOCK_ERROR_MS_MAX = 10_000
# Readings of a node's clock that are compared: the least delayed one counts.
CLOCK_READINGS = 4


class Median(msgspec.Struct, frozen=True):
    """The two clocks in the middle; the same one twice if the number of clocks is odd."""

    lower_ms: int
    upper_ms: int

    def error_ms(self, clock_ms: int) -> int:
        """Returns how far a clock is ahead (positive) or behind (negative)."""
        return clock_ms - min(max(clock_ms, self.lower_ms), self.upper_ms)


class ClockComparison:
    """The clocks of a cluster's nodes, as ``me`` knows them."""

    def __init__(self, me: NodeId) -> None:
        self._me = me
        self._readings: dict[NodeId, deque[int]] = {}
        self._wrong: set[NodeId] = set()

    def set_members(self, nodes: Collection[NodeId]) -> None:
        """Forgets the clocks of nodes that have left."""
        for node in self._readings.keys() - {self._me, *nodes}:
            del self._readings[node]
        self._judge()

    def on_own_reading(self, now_ms: int, monotonic_ms: int) -> None:
        """Notes this node's time. Call it on each tick."""
        self._readings[self._me] = deque([now_ms - monotonic_ms])
        self._judge()

    def on_reading(self, node: NodeId, sent_at_ms: int, monotonic_ms: int) -> None:
        """Notes the time that a message of ``node`` was sent at, and when it has arrived."""
        known = self._readings.setdefault(node, deque(maxlen=CLOCK_READINGS))
        known.append(sent_at_ms - monotonic_ms)
        self._judge()

    def error_ms(self, node: NodeId) -> int | None:
        """Returns how far a node's clock is ahead of the right time, or None if it is unknown."""
        median = self.median()
        if median is None or node not in self._readings:
            return None
        return median.error_ms(self._clock(node))

    def is_wrong(self, node: NodeId) -> bool:
        """True if others should lead instead of this node."""
        return node in self._wrong

    @property
    def apart_ms(self) -> int:
        """The difference of the clocks in the middle if no majority knows the time, otherwise 0."""
        median = self.median()
        apart = median.upper_ms - median.lower_ms if median is not None else 0
        return apart if apart > CLOCK_ERROR_MS_MAX else 0

    @property
    def time_base_ms(self) -> int | None:
        """The right wall time minus the monotonic time of this process, or None before a tick."""
        median = self.median()
        if median is None or self._me not in self._readings:
            return None
        own = self._clock(self._me)
        return own - median.error_ms(own) if self.is_wrong(self._me) else own

    def median(self) -> Median | None:
        """Returns the clocks in the middle, or None if no clock is known."""
        clocks = sorted(map(self._clock, self._readings))
        if not clocks:
            return None
        return Median(clocks[(len(clocks) - 1) // 2], clocks[len(clocks) // 2])

    def _clock(self, node: NodeId) -> int:
        """Returns the latest of the last readings: messages arrive late, never early."""
        return max(self._readings[node])

    def _judge(self) -> None:
        median = self.median()
        if median is None:
            return
        for node in self._readings:
            # A clock near the limit isn't re-evaluated with each reading.
            limit = CLOCK_ERROR_MS_MAX // 2 if node in self._wrong else CLOCK_ERROR_MS_MAX
            if abs(median.error_ms(self._clock(node))) > limit:
                self._wrong.add(node)
            else:
                self._wrong.discard(node)
        self._wrong &= self._readings.keys()
