"""The result of comparing a partition's replicas, which the status and the metrics report."""

from typing import Literal

import msgspec
from msgspec.structs import replace

from perdure.cluster.log.consistency_check import SegmentReport
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.table_digests import TablesComparison

Stage = Literal["waiting", "log", "tables", "recheck"]


class Verification(msgspec.Struct, frozen=True, kw_only=True):
    """A comparison of a log's replicas, and its result."""

    partition: int
    began_at_ms: int
    # None while the comparison is running.
    ended_at_ms: int | None = None
    # What a running comparison is doing, and an estimate of how much of that is done.
    stage: Stage = "waiting"
    percent: int = 0
    reports: tuple[SegmentReport, ...] = ()
    # The nodes that didn't respond for their copies of the log. Disks that are permanently lost no
    # longer count as replicas.
    unreached: frozenset[NodeId] = frozenset()
    # Why the comparison couldn't be completed.
    failure: str | None = None
    # The result of comparing the tables, which is done only at an operator's request.
    tables: TablesComparison | None = None
    # Why the tables couldn't be compared.
    tables_failure: str | None = None
    # True if the finding is probably transient: it is recent, and the only missing records are
    # already in every replica's tables, so the next trim will remove them.
    is_passing: bool = False

    @property
    def is_sound(self) -> bool:
        """True if no problem was found and the log comparison didn't fail.

        This is also true while the comparison is still running, so check ``ended_at_ms`` first.
        """
        has_wrong_tables = self.tables is not None and bool(
            self.tables.wrong or self.tables.replaced
        )
        is_completed = self.failure is None and not has_wrong_tables
        return is_completed and all(report.is_sound for report in self.reports)

    @property
    def not_compared(self) -> frozenset[NodeId]:
        """The nodes whose copy of the log or of the tables was left out."""
        return self.unreached.union(self.tables.skipped if self.tables is not None else ())

    def count(self, kind: str) -> int:
        """Returns the number of records that have the given kind of problem.

        ``kind`` is "missing", "under_replicated" or "diverging".
        """
        return sum(
            finding.upper - finding.lower
            for report in self.reports
            for finding in getattr(report, kind)
        )

    def lacks_only(self, below_lsn: int) -> bool:
        """Returns whether the only problem found is that some copies of old records are missing.

        A record is old if its LSN is below ``below_lsn``. The result is False if no copies are
        missing.
        """
        lacking = [
            finding.upper
            for report in self.reports
            for finding in (*report.missing, *report.under_replicated)
        ]
        others = [replace(each, missing=(), under_replicated=()) for each in self.reports]
        rest = replace(self, reports=tuple(others))
        return rest.is_sound and bool(lacking) and max(lacking) <= below_lsn
