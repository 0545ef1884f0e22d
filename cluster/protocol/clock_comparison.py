"""Clock skew detection: compares the nodes' wall clocks to find the wrong ones.

A leader's clock timestamps records, expires retained data and fires delayed calls. A node with a
badly skewed clock therefore adopts the cluster's time, and leads only if no other node can. The
cluster's time is the median of all known clocks. If the two middle clocks are far apart, there is
no majority, and neither counts as wrong.

Each clock is stored as an offset from this process's monotonic clock. That way, a jump in one clock
doesn't affect the other values, and a dead node's last reading remains usable.
"""

from collections import deque
from collections.abc import Collection

import msgspec

from perdure.cluster.protocol.log_types import NodeId

# A clock is wrong if it is further than this from the median. Synchronized clocks differ by
# milliseconds, and heartbeats are rarely delayed by seconds.
CLOCK_ERROR_MS_MAX = 10_000
# The number of recent readings retained per node. The least delayed one is used.
CLOCK_READINGS = 4
# A smaller change in a peer's clock waits for the next tick, because comparing all clocks for every
# report would take quadratic time.
CLOCK_JUMP_MS = 500
# How long a process that was paused may take to read the heartbeats that have queued up.
CLOCK_BACKLOG_MS = 10_000


class Median(msgspec.Struct, frozen=True):
    """The median of the nodes' clocks, as the range between the two middle readings.

    The bounds are equal if the number of clocks is odd.
    """

    lower_ms: int
    upper_ms: int

    def error_ms(self, clock_ms: int) -> int:
        """Returns how far a clock is ahead of this range (positive) or behind it (negative)."""
        return clock_ms - min(max(clock_ms, self.lower_ms), self.upper_ms)


class ClockComparison:
    """Tracks every node's wall clock, and flags the clocks that are far from the median."""

    def __init__(self, me: NodeId) -> None:
        self._me = me
        self._readings: dict[NodeId, deque[int]] = {}
        self._wrong: set[NodeId] = set()
        self._read_at_ms: int | None = None
        self._resumed_at_ms: int | None = None

    def set_members(self, nodes: Collection[NodeId]) -> None:
        """Forgets the clocks of peers that aren't in ``nodes``, and reassesses the others."""
        for node in self._readings.keys() - {self._me, *nodes}:
            del self._readings[node]
        self._judge()

    def on_own_reading(self, now_ms: int, monotonic_ms: int) -> None:
        """Records a reading of this node's wall clock. Call this on every tick."""
        self._detect_pause(monotonic_ms)
        self._readings[self._me] = deque([now_ms - monotonic_ms])
        self._judge()

    def on_reading(self, node: NodeId, sent_at_ms: int, monotonic_ms: int) -> None:
        """Records a reading of a peer's clock, given a message's send and arrival times."""
        self._detect_pause(monotonic_ms)
        if node in self._readings and self._has_backlog(monotonic_ms):
            # Queued heartbeats would make all peers seem behind, and so outvote a correct clock.
            return
        known = self._readings.setdefault(node, deque(maxlen=CLOCK_READINGS))
        before = max(known, default=None)
        known.append(sent_at_ms - monotonic_ms)
        if before is None or abs(self._clock(node) - before) >= CLOCK_JUMP_MS:
            self._judge()

    def error_ms(self, node: NodeId) -> int | None:
        """Returns how far a node's clock is ahead of the median, or None if it is unknown."""
        median = self.median()
        if median is None or node not in self._readings:
            return None
        return median.error_ms(self._clock(node))

    def is_wrong(self, node: NodeId) -> bool:
        """Returns whether the node should avoid leading because its clock is badly skewed."""
        return node in self._wrong

    @property
    def apart_ms(self) -> int:
        """The gap between the two middle clocks, or 0 if it is within ``CLOCK_ERROR_MS_MAX``.

        A nonzero value means that half of the nodes disagree with the other half about the time.
        """
        median = self.median()
        apart = median.upper_ms - median.lower_ms if median is not None else 0
        return apart if apart > CLOCK_ERROR_MS_MAX else 0

    @property
    def time_base_ms(self) -> int | None:
        """The offset to add to this process's monotonic clock to get the wall time.

        It follows this node's wall clock, or the cluster's median if that clock is wrong. It is
        None until ``on_own_reading`` has been called.
        """
        median = self.median()
        if median is None or self._me not in self._readings:
            return None
        own = self._clock(self._me)
        return own - median.error_ms(own) if self.is_wrong(self._me) else own

    def median(self) -> Median | None:
        """Returns the median of the nodes' clocks, or None if there are no readings."""
        clocks = sorted(map(self._clock, self._readings))
        if not clocks:
            return None
        return Median(clocks[(len(clocks) - 1) // 2], clocks[len(clocks) // 2])

    def _detect_pause(self, monotonic_ms: int) -> None:
        if self._read_at_ms is not None and monotonic_ms - self._read_at_ms > CLOCK_ERROR_MS_MAX:
            self._resumed_at_ms = monotonic_ms
        self._read_at_ms = monotonic_ms

    def _has_backlog(self, monotonic_ms: int) -> bool:
        resumed_at_ms = self._resumed_at_ms
        return resumed_at_ms is not None and monotonic_ms - resumed_at_ms < CLOCK_BACKLOG_MS

    def _clock(self, node: NodeId) -> int:
        """Estimates a node's wall clock, as an offset from this process's monotonic clock.

        The highest recent reading is the most accurate, because network delay can only lower it.
        """
        return max(self._readings[node])

    def _judge(self) -> None:
        median = self.median()
        if median is None:
            return
        for node in self._readings:
            # Hysteresis prevents a clock near the limit from flapping.
            limit = CLOCK_ERROR_MS_MAX // 2 if node in self._wrong else CLOCK_ERROR_MS_MAX
            if abs(median.error_ms(self._clock(node))) > limit:
                self._wrong.add(node)
            else:
                self._wrong.discard(node)
        self._wrong &= self._readings.keys()
