"""Numbers of invocations in flight by status, one for each minute of the last hour. Pure.

Each node keeps the numbers of all partitions, so they survive the failure of other nodes.
"""

from collections.abc import Iterable, Mapping

import msgspec

from perdure.admin.api.http.json_types import Count, Time, format_time
from perdure.admin.invocation_status import PublicStatus
from perdure.node.partition.invocation_history import FINE_COUNT, FINE_MS

MINUTE_MS = 60_000
_HOUR_MS = FINE_MS * FINE_COUNT


class InFlightPoint(msgspec.Struct, kw_only=True):
    """In-flight invocations by status at the start of a minute. Zero counts are omitted."""

    at: Time
    counts: dict[PublicStatus, Count]


class TotalsHistory:
    """The numbers of the last hour. Minutes that could not be counted are left out."""

    def __init__(self) -> None:
        self._points: dict[str, InFlightPoint] = {}

    def add(self, now_ms: int, counts: Mapping[PublicStatus, int]) -> None:
        """Adds the numbers of a minute; they replace earlier ones of the same minute."""
        at = format_time(now_ms - now_ms % MINUTE_MS)
        self._points[at] = InFlightPoint(at=at, counts=dict(counts))
        self._points = {point.at: point for point in self.points(now_ms)}

    def learn(self, points: Iterable[InFlightPoint]) -> None:
        """Adds minutes that another node has counted and this one has not."""
        for point in points:
            self._points.setdefault(point.at, point)

    def points(self, now_ms: int) -> list[InFlightPoint]:
        """Returns the numbers of the last hour, the oldest first."""
        since = format_time(now_ms - _HOUR_MS)
        return [self._points[at] for at in sorted(self._points) if at > since]
