"""Deadlines for *scrubbing*, the physical removal of erased data from disk.

Deleted rows linger in files such as logs and snapshots, so an erasure also sets a time by which the
nodes must have removed those copies.

| table | key | row |
| --- | --- | --- |
| ``scrubs`` | ``SCRUB_KEY`` | ``Scrub`` |
"""

import msgspec

from perdure.core.limits import SCRUB_URGENT_MS

SCRUB_KEY = b"scrub"


class Scrub(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Tracks when a partition's erased data must be removed from the files on disk."""

    # Data that was deleted before this LSN must be removed from the files at ``due_ms``.
    lsn: int = 0
    due_ms: int = 0
    # The LSN of the latest earlier erasure that is already due.
    overdue_lsn: int = 0
    # The LSN and time of the latest erasure that doesn't wait for the regular snapshots.
    forced_lsn: int = 0
    forced_ms: int = 0

    def add(self, lsn: int, now_ms: int, delay_ms: int) -> "Scrub":
        """Returns a copy of this row, updated for a new erasure at ``lsn``.

        The erased data is due for removal from disk after ``delay_ms``, unless an earlier deadline
        is pending. A delay of 0 also makes the scrub urgent.
        """
        due_ms = now_ms + delay_ms
        if self.due_ms > now_ms:  # erasures share a scrub, and never postpone it
            due_ms = min(due_ms, self.due_ms)
        forced = (self.forced_lsn, self.forced_ms) if delay_ms else (lsn, now_ms)
        return Scrub(lsn, due_ms, self.due_lsn(now_ms), *forced)

    def due_lsn(self, now_ms: int) -> int:
        """Returns the LSN of the latest erasure that is due for scrubbing, or 0 if none is."""
        return self.lsn if now_ms >= self.due_ms else self.overdue_lsn

    def is_urgent(self, now_ms: int) -> bool:
        """Returns whether an immediate erasure was requested within the last ``SCRUB_URGENT_MS``.

        If so, nodes replace snapshots and trim the log early, to remove the erased data sooner.
        """
        return bool(self.forced_lsn) and now_ms < self.forced_ms + SCRUB_URGENT_MS


NO_SCRUB = Scrub()
