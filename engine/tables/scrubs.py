"""When the nodes have to remove erased rows from their files.

| table | key | row |
| --- | --- | --- |
| ``scrubs`` | ``SCRUB_KEY`` | ``Scrub`` |
"""

import msgspec

SCRUB_KEY = b"scrub"


class Scrub(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Everything that was deleted before record ``lsn`` must leave the files from ``due_ms`` on.

    ``overdue_lsn`` is the same for earlier erasures that are already due. ``forced_lsn`` and
    ``forced_ms`` identify the last erasure that doesn't wait for the regular snapshots.
    """

    lsn: int = 0
    due_ms: int = 0
    overdue_lsn: int = 0
    forced_lsn: int = 0
    forced_ms: int = 0

    def due_lsn(self, now_ms: int) -> int:
        """Returns the LSN of the last erasure that is due, or 0."""
        return self.lsn if now_ms >= self.due_ms else self.overdue_lsn


NO_SCRUB = Scrub()
