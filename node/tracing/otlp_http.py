"""Sends encoded spans to a collector over HTTP.

OpenTelemetry's exporter can't be used, because it accepts only its own span objects. This module
reads the same ``OTEL_EXPORTER_OTLP_…`` variables for headers, certificates and compression.
"""

import gzip
import zlib
from calendar import timegm
from collections.abc import Callable, Sequence
from contextlib import suppress
from email.utils import parsedate_to_datetime
from math import isfinite

import requests

from perdure.core.clock import SystemClock
from perdure.node.tracing.otlp_exporter import (
    TransientFailure,
    load_credentials,
    read_compression,
    read_headers,
    read_variable,
)

_COMPRESSORS: dict[str, Callable[[bytes], bytes]] = {
    "gzip": gzip.compress,
    "deflate": zlib.compress,
}
_RETRYABLE_STATUSES = (429, 502, 503, 504)


class HttpExporter:
    """Sends each batch of spans to the collector in one HTTP POST. Runs on the export thread."""

    def __init__(self, url: str, headers: Sequence[tuple[str, str]]) -> None:
        self._url = url
        self._session: requests.Session = (
            load_credentials("OTEL_PYTHON_EXPORTER_OTLP_HTTP") or requests.Session()
        )
        self._session.headers.update(read_headers(headers))
        self._session.headers["content-type"] = "application/x-protobuf"
        compression = read_compression()
        self._compress = _COMPRESSORS.get(compression)
        if self._compress is not None:
            self._session.headers["content-encoding"] = compression
        self._authority = read_variable("CERTIFICATE")
        certificate, key = read_variable("CLIENT_CERTIFICATE"), read_variable("CLIENT_KEY")
        if certificate:
            self._session.cert = (certificate, key) if key else certificate

    def export(self, request: bytes, timeout_s: float) -> bool:
        body = request if self._compress is None else self._compress(request)
        response = self._post(body, timeout_s)
        if response.status_code in _RETRYABLE_STATUSES:
            raise TransientFailure(_parse_retry_after(response.headers.get("retry-after", "")))
        return response.ok

    def close(self) -> None:
        self._session.close()

    def _post(self, body: bytes, timeout_s: float) -> requests.Response:
        clock, verify = SystemClock(), self._authority or True
        deadline = clock.monotonic() + timeout_s
        for _ in range(2):  # The collector may just have closed a kept-alive connection.
            if (remaining_s := deadline - clock.monotonic()) > 0:
                with suppress(OSError):  # the library's errors, and unreadable certificates
                    return self._session.post(self._url, body, timeout=remaining_s, verify=verify)
        raise TransientFailure


def _parse_retry_after(text: str) -> float | None:
    """Converts a number of seconds or a date to a delay. Returns None for anything else."""
    with suppress(ValueError):
        return float(text) if isfinite(float(text)) else None
    with suppress(ValueError, OverflowError):
        return timegm(parsedate_to_datetime(text).utctimetuple()) - SystemClock().now_ms() / 1000
    return None
