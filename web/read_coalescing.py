"""Decides when a connection rests between two reads, so that more arrives at once. Pure.

A service that works for many callers sends small messages all the time. Each one that is read alone
wakes the event loop, the log and the service again. A rest costs no throughput, because the service
has other callers to work for. With few active streams there is none: it would delay each step.
"""

from collections.abc import Collection

# Reads are coalesced on connections with this many active streams.
READ_REST_STREAMS_MIN = 24
# The active streams are counted over this many reads.
READS_COUNTED = 128


class ReadRests:
    """``active``: streams that were opened or that received data since the last count."""

    __slots__ = ("_is_busy", "_reads", "active")

    def __init__(self) -> None:
        self._reads = 0
        self._is_busy = False
        self.active: set[int] = set()

    def is_due(self, streams: Collection[int]) -> bool:
        """Returns whether to rest after a read. ``streams`` are those that are open."""
        self._reads += 1
        if self._reads == READS_COUNTED:
            self._reads = 0
            self._is_busy = len(self.active.intersection(streams)) >= READ_REST_STREAMS_MIN
            self.active.clear()
        return self._is_busy and len(streams) >= READ_REST_STREAMS_MIN
