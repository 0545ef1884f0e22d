"""Positions in a cluster's history, and how far its backup is behind."""

from collections import deque
from collections.abc import Iterable
from operator import ge

import msgspec

from perdure.cluster.protocol.segment_chain import PartitionMeta

# Beyond this, every other sample is dropped, which can only overstate the lag.
LAG_SAMPLES_MAX = 256


class Position(msgspec.Struct, frozen=True):
    """How far a cluster has come."""

    # An unsafe close reuses LSNs, so they can be compared only while this number stays the same.
    unsafe_closes: int
    # The result of ``count_changes`` for the registers.
    register_changes: int
    lsns: tuple[int, ...]


def covers(saved: Position | None, other: Position) -> bool:
    """Returns whether a backup that has reached ``saved`` includes everything up to ``other``."""
    return (
        saved is not None
        and saved.unsafe_closes == other.unsafe_closes
        and saved.register_changes >= other.register_changes
        and len(saved.lsns) == len(other.lsns)
        and all(map(ge, saved.lsns, other.lsns))
    )


def count_unsafe_closes(metas: Iterable[PartitionMeta]) -> int:
    return sum(len(meta.unsafe) for meta in metas)


def last_change(meta: PartitionMeta, lsn: int) -> int:
    """Returns the last LSN up to ``lsn`` that isn't a leader's announcement.

    Every segment begins with one. If they counted, merely stopping a node would outdate a backup.
    """
    for segment in reversed(meta.chain):
        if segment.base_lsn == lsn:
            lsn -= 1
    return lsn


class BackupLag:
    """Finds the last time at which a backup had everything. Times are monotonic, in seconds."""

    def __init__(self, now: float) -> None:
        self._complete_at = now
        self._samples: deque[tuple[float, Position]] = deque()

    def sample(self, current: Position, now: float) -> None:
        self._samples.append((now, current))
        if len(self._samples) > LAG_SAMPLES_MAX:
            self._samples = deque([*self._samples][::2])

    def measure(self, saved: Position | None, now: float) -> int:
        """Returns the milliseconds since the last sample that ``saved`` covers."""
        covered = (at for at, position in reversed(self._samples) if covers(saved, position))
        self._complete_at = next(covered, self._complete_at)
        while self._samples and self._samples[0][0] <= self._complete_at:
            self._samples.popleft()
        return round((now - self._complete_at) * 1000)
