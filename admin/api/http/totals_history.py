"""A time series of in-flight invocation counts, with one sample per minute for the last hour.

Every node stores the cluster-wide counts, so the history survives the failure of other nodes.
"""

from collections.abc import Iterable, Mapping

import msgspec

from perdure.admin.api.http.json_types import Count, Time, format_time
from perdure.admin.invocation_status import PublicStatus
from perdure.node.partition.invocation_history import FINE_COUNT, FINE_MS

MINUTE_MS = 60_000
_HOUR_MS = FINE_MS * FINE_COUNT


class InFlightPoint(msgspec.Struct, kw_only=True):
    """The number of in-flight invocations in each status, for the minute that starts at `at`.

    Statuses without any invocations are omitted.
    """

    at: Time
    counts: dict[PublicStatus, Count]


class TotalsHistory:
    """Stores the in-flight invocation counts for each minute of the last hour.

    There is no sample for a minute in which counting failed.
    """

    def __init__(self) -> None:
        self._points: dict[str, InFlightPoint] = {}

    def add(self, now_ms: int, counts: Mapping[PublicStatus, int]) -> None:
        """Records or replaces the current minute's sample, and drops those over an hour old."""
        at = format_time(now_ms - now_ms % MINUTE_MS)
        self._points[at] = InFlightPoint(at=at, counts=dict(counts))
        self._points = {point.at: point for point in self.points(now_ms)}

    def learn(self, points: Iterable[InFlightPoint]) -> None:
        """Fills gaps in the history with another node's samples."""
        for point in points:
            self._points.setdefault(point.at, point)

    def points(self, now_ms: int) -> list[InFlightPoint]:
        """Returns the last hour's samples, oldest first."""
        since = format_time(now_ms - _HOUR_MS)
        return [self._points[at] for at in sorted(self._points) if at > since]
