"""Memory budget for incomplete messages from services, shared by all partitions of a node.

HTTP/2 reads can't be paused per stream. So above the limit, the attempt that receives more data is
aborted, and retried when half of the budget is free. Retrying earlier would slow the others down.
The oldest reservation is never refused, so one attempt always completes and frees memory.
"""

from perdure.core.limits import KIB, UNFINISHED_BYTES_MAX

# Smaller incomplete messages don't count, because the network may cut any message.
UNFINISHED_BYTES_SMALL = 64 * KIB


class ReceiveBudget:
    """Reservations by session, the oldest first."""

    def __init__(self) -> None:
        self._reserved: dict[object, int] = {}
        self._total = 0

    @property
    def has_capacity(self) -> bool:
        """True if aborted attempts may be retried."""
        return self._total <= UNFINISHED_BYTES_MAX // 2

    def reserve(self, session: object, size: int) -> bool:
        """Sets the reservation of a session to ``size`` bytes.

        Returns False if its attempt must be aborted.
        """
        reserved = self._reserved
        if size < UNFINISHED_BYTES_SMALL:
            size = 0
        self._total += size - reserved.get(session, 0)
        if not size:
            reserved.pop(session, None)
            return True
        reserved[session] = size
        return self._total <= UNFINISHED_BYTES_MAX or next(iter(reserved)) is session
