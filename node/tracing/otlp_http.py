"""Sends encoded spans to a collector over HTTP.

OpenTelemetry's exporter can't be used, because it accepts only its own span objects. This module
reads the same ``OTEL_EXPORTER_OTLP_…`` variables for headers, certificates and compression.
"""

import gzip
import os
import threading
import zlib
from collections.abc import Callable, Sequence
from importlib.metadata import entry_points

import requests
from opentelemetry.util.re import parse_env_headers

from perdure.core.clock import SystemClock
from perdure.core.errors import InvalidConfiguration
from perdure.core.limits import TRACE_EXPORT_MS

_COMPRESSORS: dict[str, Callable[[bytes], bytes]] = {
    "gzip": gzip.compress,
    "deflate": zlib.compress,
}
_RETRYABLE_STATUSES = (408, 429, 500, 502, 503, 504)
# The first retry is for a kept-alive connection that the collector has just closed.
_DELAYS_S = (0.0, 0.05, 1.0)


class HttpExporter:
    """Sends each batch of spans to the collector in one HTTP POST. Runs on the export thread."""

    def __init__(self, url: str, headers: Sequence[tuple[str, str]]) -> None:
        self._url = url
        self._session = _open_session()
        self._session.headers.update(parse_env_headers(read_variable("HEADERS"), liberal=True))
        self._session.headers.update([*headers, ("content-type", "application/x-protobuf")])
        compression = read_variable("COMPRESSION").strip().lower()
        self._compress = _COMPRESSORS.get(compression)
        if self._compress is not None:
            self._session.headers["content-encoding"] = compression
        self._authority = read_variable("CERTIFICATE")
        certificate, key = read_variable("CLIENT_CERTIFICATE"), read_variable("CLIENT_KEY")
        if certificate:
            self._session.cert = (certificate, key) if key else certificate

    def export(self, request: bytes) -> bool:
        """Sends a batch, retrying transient failures, and returns whether it was accepted."""
        body = request if self._compress is None else self._compress(request)
        clock = SystemClock()
        deadline = clock.monotonic() + TRACE_EXPORT_MS / 1000
        for delay_s in _DELAYS_S:
            if (timeout := deadline - clock.monotonic() - delay_s) <= 0:
                break
            threading.Event().wait(delay_s)
            try:
                response = self._session.post(
                    self._url, body, timeout=timeout, verify=self._authority or True
                )
            except OSError:  # the library's errors, and unreadable certificates
                continue
            if response.status_code not in _RETRYABLE_STATUSES or "retry-after" in response.headers:
                return response.ok
        return False

    def close(self) -> None:
        self._session.close()


def read_variable(name: str, prefix: str = "OTEL_EXPORTER_OTLP") -> str:
    """Reads an exporter option from the environment, or returns an empty string.

    ``{prefix}_TRACES_{name}`` takes precedence over ``{prefix}_{name}``.
    """
    return os.environ.get(f"{prefix}_TRACES_{name}") or os.environ.get(f"{prefix}_{name}", "")


def _open_session() -> requests.Session:
    name = read_variable("CREDENTIAL_PROVIDER", "OTEL_PYTHON_EXPORTER_OTLP_HTTP")
    if not name:
        return requests.Session()
    for provider in entry_points(group="opentelemetry_otlp_credential_provider", name=name):
        session: requests.Session = provider.load()()
        return session
    raise InvalidConfiguration(
        f"the OpenTelemetry credential provider {name!r} is not installed. Install it, or unset "
        "OTEL_PYTHON_EXPORTER_OTLP_HTTP_CREDENTIAL_PROVIDER"
    )
