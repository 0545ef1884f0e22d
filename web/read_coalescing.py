"""Read coalescing, which delays reads on a busy connection so that messages arrive in batches.

A busy service sends a constant stream of small messages, and reading each one separately wakes the
event loop, the log thread and the service. A short delay costs no throughput, because the service
has other requests to work on. Connections with few active streams aren't delayed, since that would
add latency to every step.
"""

from collections.abc import Collection

# Reads are coalesced on connections with this many active streams.
READ_REST_STREAMS_MIN = 24
# The active streams are counted over this many reads.
READS_COUNTED = 128


class ReadRests:
    """Tracks whether a connection is busy enough to delay its reads."""

    __slots__ = ("_is_busy", "_reads", "active")

    def __init__(self) -> None:
        self._reads = 0
        self._is_busy = False
        # Streams that were opened or received data in the current sampling period.
        self.active: set[int] = set()

    def is_due(self, streams: Collection[int]) -> bool:
        """Returns whether the next read should be delayed. Call this once per read.

        ``streams`` holds the ids of the connection's open streams.
        """
        self._reads += 1
        if self._reads == READS_COUNTED:
            self._reads = 0
            self._is_busy = len(self.active.intersection(streams)) >= READ_REST_STREAMS_MIN
            self.active.clear()
        return self._is_busy and len(streams) >= READ_REST_STREAMS_MIN
