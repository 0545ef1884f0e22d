"""Estimates how far the newest set is behind, without its increments.

Changes are found by comparison, so their exact time is unknown. The lag counts from the last moment
at which there were none, and therefore errs on the high side.
"""

from collections.abc import Mapping

from perdure.node.snapshots.formats.saved_registers import is_worth_saving
from perdure.node.snapshots.formats.snapshot_format import SavedRegisters, SnapshotSet


class SetLag:
    """Tracks since when the tables or registers have differed from the newest set."""

    def __init__(self, started_ms: int) -> None:
        self._started_ms = started_ms
        self._tables_saved_ms = self._registers_saved_ms = 0  # when they last equalled a set's
        self._outdated: str | None = None  # the set whose registers are known to differ

    def compare_registers(self, newest: SnapshotSet, current: SavedRegisters, now_ms: int) -> None:
        if is_worth_saving(current, (newest.registry, newest.registers or {})):
            self._outdated = newest.name
        else:
            self._outdated, self._registers_saved_ms = None, now_ms

    def measure(self, newest: SnapshotSet | None, lsns: Mapping[int, int], now_ms: int) -> int:
        """Returns the lag in milliseconds. A partition that isn't in ``lsns`` counts as changed."""
        if newest is None:
            return max(1, now_ms - self._started_ms)
        since = [self._registers_saved_ms] if self._outdated == newest.name else []
        if all(m.partition in lsns and lsns[m.partition] <= m.snapshot.lsn for m in newest.members):
            self._tables_saved_ms = now_ms
        else:
            since.append(self._tables_saved_ms)
        return max(1, now_ms - max(newest.created_ms, min(since))) if since else 0
