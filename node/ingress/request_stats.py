"""Per-service request counts and latencies for the ingress's metrics."""

from enum import StrEnum

import msgspec

from perdure.core.summary import Summary, SummaryStatistics
from perdure.node.streams.stream_access import StreamStatistics


class Status(StrEnum):
    """The status label in request metrics.

    ``ADMITTED`` is counted when a request starts. The other values describe how it ended.
    """

    ADMITTED = "admitted"
    COMPLETED = "completed"
    REQUEST_ERROR = "request_error"
    INGRESS_ERROR = "ingress_error"
    INVOCATION_ERROR = "invocation_error"
    RATE_LIMITED = "rate-limited"


def status_of(code: int, is_invocation: bool) -> Status:
    """Classifies a response by its HTTP status code.

    ``is_invocation`` is true if the response carries an invocation's terminal error.
    """
    if is_invocation:
        return Status.INVOCATION_ERROR
    if code < 400:
        return Status.COMPLETED
    return Status.REQUEST_ERROR if code < 500 else Status.INGRESS_ERROR


class RequestCount(msgspec.Struct, frozen=True):
    """The number of requests with a given status, service and kind."""

    status: Status
    # Empty if the request didn't identify a known service.
    service: str
    kind: str
    count: int


class LatencyStatistics(msgspec.Struct, frozen=True):
    """A latency summary for completed requests of one service and kind."""

    service: str
    kind: str
    summary: SummaryStatistics


class RequestStats:
    """Collects request counts and latencies for the ingress.

    Requests are aggregated by service, so the number of metric series doesn't grow with traffic.
    """

    def __init__(self) -> None:
        self._counts: dict[tuple[Status, str, str], int] = {}
        self._latencies: dict[tuple[str, str], Summary] = {}

    def count(self, status: Status, service: str = "", kind: str = "") -> None:
        key = (status, service, kind)
        self._counts[key] = self._counts.get(key, 0) + 1

    def answered(self, status: Status, service: str, kind: str, seconds: float) -> None:
        """Counts a response and records its latency."""
        self.count(status, service, kind)
        latency = self._latencies.get((service, kind))
        if latency is None:
            latency = self._latencies[service, kind] = Summary()
        latency.add(seconds)

    def counts(self) -> tuple[RequestCount, ...]:
        return tuple(RequestCount(*key, count) for key, count in self._counts.items())

    def latencies(self) -> tuple[LatencyStatistics, ...]:
        return tuple(
            LatencyStatistics(*key, latency.statistics())
            for key, latency in self._latencies.items()
        )


class IngressStatistics(msgspec.Struct, frozen=True):
    """A snapshot of the ingress's pending requests, counters and latencies."""

    pending: int
    is_draining: bool
    requests: tuple[RequestCount, ...]
    latencies: tuple[LatencyStatistics, ...]
    stream_readers: int = 0
    streams: StreamStatistics | None = None
