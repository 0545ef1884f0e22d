"""The status of snapshots and continuous backup.

The admin API imports this module instead of the scheduler, which a node loads only if it needs one.
"""

import msgspec

NO_DESTINATION = "no destination is set: set snapshots.destination and restart the node"
# The status recognizes this failure by its text, which may come from a node of another release.
NO_DISK_SPACE = "there is not enough disk space to copy the tables"


class BackupStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """The status of continuous backup."""

    # The age of the oldest change that a restore would lose, or 0 if there is none.
    lag_ms: int
    # False until the chain's first set is saved.
    has_set: bool
    waiting_bytes: int
    increments_stored: int
    # Why the last upload failed, or None if it succeeded.
    failure: str | None


class PeriodicStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """How far the newest set is behind, without its increments."""

    # The age of the oldest change that the newest set lacks, or 0 if there is none.
    lag_ms: int
    interval_ms: int | None


class SnapshotStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """The status of a node's snapshots."""

    destination: str
    # Whether the store passed its self-test, or None if that isn't known yet.
    is_sound: bool | None
    fault: str | None
    is_taking: bool
    sets_taken: int
    failures: int
    last_failure: str | None
    # How many times old objects were kept because they may still be needed.
    deletions_skipped: int = 0
    # When the newest set was taken.
    newest_ms: int | None
    stored_bytes: int
    # Each partition's archived LSN, up to which snapshots can replace its log.
    archived: dict[int, int]
    # None unless continuous backup is active.
    backup: BackupStatistics | None = None
    # None while a single node's continuous backup is active.
    periodic: PeriodicStatistics | None = None
