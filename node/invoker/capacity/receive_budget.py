"""A node-wide memory budget for partially received messages from services.

HTTP/2 reads can't be paused per stream, so an attempt that receives data beyond the budget is
aborted. It is retried once half the budget is free, because an earlier retry would slow down the
other attempts. The oldest reservation always succeeds, which guarantees that one attempt completes
and frees its memory.
"""

from perdure.core.limits import KIB, UNFINISHED_BYTES_MAX

# Smaller fragments are exempt, because any message may be split in transit.
UNFINISHED_BYTES_SMALL = 64 * KIB


class ReceiveBudget:
    """Limits the memory that invocation sessions use for partially received messages.

    Reservations are kept in order of age, because the oldest may exceed the budget.
    """

    def __init__(self) -> None:
        self._reserved: dict[object, int] = {}
        self._total = 0

    @property
    def has_capacity(self) -> bool:
        """True if aborted attempts may be retried, which requires half the budget to be free."""
        return self._total <= UNFINISHED_BYTES_MAX // 2

    def reserve(self, session: object, size: int) -> bool:
        """Sets a session's reservation to ``size`` bytes.

        Returns False if this exceeds the budget and the session's attempt must be aborted.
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
