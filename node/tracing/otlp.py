"""Exports batches of spans to an OTLP collector from a background thread.

This module is imported only if tracing is configured. If the collector is slow or unreachable,
spans are dropped rather than delaying the node.
"""

import logging
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from math import inf

from opentelemetry.sdk.resources import OTELResourceDetector

from perdure.core.clock import Clock, SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.core.executor import start_thread
from perdure.core.limits import (
    TRACE_SHUTDOWN_MS,
    TRACE_SPANS_PER_BATCH_MAX,
    TRACE_SPANS_WAITING_MAX,
)
from perdure.core.retry import with_jitter
from perdure.core.structured_logging import logger
from perdure.node.tracing.collector_address import CollectorAddress, read_collector_addresses
from perdure.node.tracing.otlp_encoding import encode_request
from perdure.node.tracing.otlp_exporter import Exporter, TransientFailure, read_timeout_s
from perdure.node.tracing.otlp_http import HttpExporter
from perdure.node.tracing.spans import Span, Value

log = logger("traces")

_EXPORT_INTERVAL_MS = 1_000
_CLOSE_MS = 2 * TRACE_SHUTDOWN_MS  # only reached if a request from before the shutdown hangs
# As in OpenTelemetry's exporters, a batch gets six attempts within its timeout.
_RETRY_DELAYS_MS = (1_000, 2_000, 4_000, 8_000, 16_000)


class OtlpSink:
    """Buffers spans for export by a background thread.

    The thread sends them once a second, or sooner if a batch fills up.
    """

    def __init__(self, exporter: "StoppableExporter", resource: Mapping[str, Value]) -> None:
        self._exporter = exporter
        # The operator's OTEL_SERVICE_NAME and OTEL_RESOURCE_ATTRIBUTES override our attributes.
        detected = OTELResourceDetector().detect().attributes
        self._resource = {**resource, **{name: str(value) for name, value in detected.items()}}
        self._waiting = deque[Span](maxlen=TRACE_SPANS_WAITING_MAX)
        self._is_closing = False
        self._is_due, self._is_closed = threading.Event(), threading.Event()
        start_thread("traces-export", self._export_until_closed)

    @property
    def problem(self) -> str:
        return self._exporter.problem

    def emit(self, span: Span) -> None:
        """Queues a span without blocking. If the queue is full, the oldest span is dropped."""
        self._waiting.append(span)
        if len(self._waiting) == TRACE_SPANS_PER_BATCH_MAX:
            self._is_due.set()

    def close(self) -> None:
        """Flushes the queued spans and stops the export thread, giving up after a timeout.

        This blocks, so don't call it from the event loop.
        """
        self._exporter.begin_shutdown()
        self._is_closing = True
        self._is_due.set()
        self._is_closed.wait(_CLOSE_MS / 1000)

    def _export_until_closed(self) -> None:
        waiting = self._waiting
        while waiting or not self._is_closing:
            self._is_due.clear()
            if len(waiting) < TRACE_SPANS_PER_BATCH_MAX and not self._is_closing:
                self._is_due.wait(_EXPORT_INTERVAL_MS / 1000)
            if count := min(len(waiting), TRACE_SPANS_PER_BATCH_MAX):
                batch = [waiting.popleft() for _ in range(count)]
                self._exporter.export(partial(encode_request, self._resource, batch))
        self._exporter.shutdown()
        self._is_closed.set()


class Sender:
    """Holds the exporter for one protocol (gRPC or HTTP), creating it on first use."""

    def __init__(self, protocol: str, make: Callable[[], Exporter]) -> None:
        self.protocol = protocol
        self._make = make
        self._exporter: Exporter | None = None

    def open(self) -> Exporter:
        """Returns the exporter, creating it on first use.

        Raises:
            InvalidConfiguration: The certificate for the collector can't be read.
        """
        if self._exporter is None:
            self._exporter = self._make()
        return self._exporter

    def close(self) -> None:
        if self._exporter is not None:
            self._exporter.close()


class StoppableExporter:
    """An exporter that detects the collector's protocol, retries, and limits delays at shutdown.

    The ``senders`` are tried in order, and the first to succeed is used from then on. Once
    ``begin_shutdown`` has been called, exporting stops at a deadline or on the first failure.
    Otherwise, an unreachable collector would cost one timeout per queued batch.
    """

    def __init__(self, senders: Sequence[Sender], endpoint: str, clock: Clock) -> None:
        self._senders = list(senders)
        self._endpoint = endpoint
        self._clock = clock
        self._timeout_s = read_timeout_s()
        self._is_stopping = threading.Event()
        self._shutdown_deadline = inf
        self._has_failed = False

    @property
    def problem(self) -> str:
        """An error message if the last export failed, or an empty string otherwise."""
        protocols = " and ".join(each.protocol for each in self._senders)
        return (
            f"the collector hasn't accepted any traces over {protocols}" if self._has_failed else ""
        )

    def begin_shutdown(self) -> None:
        """Sets the deadline for exporting the spans that are still queued."""
        self._has_failed = False
        self._shutdown_deadline = self._clock.monotonic() + TRACE_SHUTDOWN_MS / 1000
        self._is_stopping.set()

    def export(self, encode: Callable[[], bytes]) -> bool:
        """Sends a batch of spans, and returns whether the collector accepted it.

        ``encode`` produces the request body. Failures are logged once per outage, and never raised.
        During shutdown, batches are dropped after the deadline or the first failure.
        """
        if self._is_stopping.is_set() and self._has_failed:
            return False
        try:
            has_failed = not self._send_with_retries(encode())
        except Exception:  # bulkhead: the loss is reported below, and the next batch may succeed
            has_failed = True
        if has_failed and not self._has_failed:
            log.warning("traces.export.failed", endpoint=self._endpoint)
        elif self._has_failed and not has_failed:
            log.info("traces.export.resumed", endpoint=self._endpoint)
        self._has_failed = has_failed
        return not has_failed

    def shutdown(self) -> None:
        """Closes every exporter that was opened."""
        for sender in self._senders:
            sender.close()

    def _send_with_retries(self, request: bytes) -> bool:
        deadline = self._clock.monotonic() + self._timeout_s
        for backoff_ms in _RETRY_DELAYS_MS:
            try:
                return self._send(request, deadline)
            except TransientFailure as failure:
                delay_s = failure.delay_s
            if delay_s is None:
                delay_s = with_jitter(backoff_ms, SystemEntropy()) / 1000
            if self._clock.monotonic() + delay_s >= deadline or self._is_stopping.wait(delay_s):
                return False
        return self._send(request, deadline)

    def _send(self, request: bytes, deadline: float) -> bool:
        """Tries each protocol once. Raises ``TransientFailure`` if any of them is worth a retry."""
        failures: list[TransientFailure] = []
        for index, sender in enumerate(self._senders):
            exporter = sender.open()
            remaining_s = min(deadline, self._shutdown_deadline) - self._clock.monotonic()
            if remaining_s <= 0:
                return False
            try:
                # A request in the wrong protocol may hang, and must leave time for the other.
                if exporter.export(request, remaining_s / (len(self._senders) - index)):
                    self._keep(sender)
                    return True
            except TransientFailure as failure:
                failures.append(failure)
        if failures:
            raise max(failures, key=lambda failure: failure.delay_s is not None)
        return False

    def _keep(self, sender: Sender) -> None:
        if len(self._senders) == 1:
            return
        log.info("traces.protocol.found", endpoint=self._endpoint, protocol=sender.protocol)
        for other in self._senders:
            if other is not sender:
                other.close()
        self._senders = [sender]


def open_sink(
    endpoint: str, headers: Sequence[tuple[str, str]], resource: Mapping[str, Value]
) -> OtlpSink:
    """Returns a sink that exports to the collector at a ``tracing-endpoint`` URL.

    Raises:
        InvalidConfiguration: The certificate for the collector can't be read.
    """
    # Silence the library, whose plain-text messages would corrupt the structured log.
    logging.getLogger("opentelemetry").addHandler(logging.NullHandler())
    addresses = read_collector_addresses(endpoint)
    senders = [Sender(each.protocol, partial(_open_exporter, each, headers)) for each in addresses]
    senders[0].open()  # fail at startup if the certificate is unreadable
    return OtlpSink(StoppableExporter(senders, endpoint, SystemClock()), resource)


def _open_exporter(address: CollectorAddress, headers: Sequence[tuple[str, str]]) -> Exporter:
    if address.is_grpc:
        from perdure.node.tracing.otlp_grpc import GrpcExporter

        return GrpcExporter(address, headers)
    return HttpExporter(address.target, headers)
