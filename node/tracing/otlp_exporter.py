"""What the HTTP and gRPC exporters share: their interface, and OpenTelemetry's variables."""

import os
from collections.abc import Sequence
from contextlib import suppress
from importlib.metadata import entry_points
from math import inf
from typing import Any, Protocol

from opentelemetry.util.re import parse_env_headers

from perdure.core.errors import InvalidConfiguration
from perdure.core.limits import TRACE_EXPORT_MS
from perdure.core.structured_logging import logger

log = logger("traces")


class TransientFailure(Exception):
    """A request may be retried. ``delay_s`` is the delay that the collector asked for, if any."""

    def __init__(self, delay_s: float | None = None) -> None:
        self.delay_s = delay_s


class Exporter(Protocol):
    """A connection to the collector, implemented in ``otlp_http.py`` and ``otlp_grpc.py``."""

    def export(self, request: bytes, timeout_s: float) -> bool:
        """Sends an encoded batch, and returns whether the collector accepted it.

        Raises:
            TransientFailure: The collector is unreachable or overloaded.
        """
        ...

    def close(self) -> None: ...


def read_variable(name: str, prefix: str = "OTEL_EXPORTER_OTLP") -> str:
    """Reads an exporter option from the environment, or returns an empty string.

    ``{prefix}_TRACES_{name}`` takes precedence over ``{prefix}_{name}``.
    """
    return os.environ.get(f"{prefix}_TRACES_{name}") or os.environ.get(f"{prefix}_{name}", "")


def read_headers(configured: Sequence[tuple[str, str]]) -> dict[str, str]:
    """Returns the headers from the environment, overridden by the ``configured`` ones."""
    headers = parse_env_headers(read_variable("HEADERS"), liberal=True)
    return {name.lower(): value for name, value in (*headers.items(), *configured)}


def read_compression() -> str:
    """Returns ``gzip``, ``deflate`` or ``none``."""
    name = read_variable("COMPRESSION").strip().lower() or "none"
    if name in ("gzip", "deflate", "none"):
        return name
    log.warning("traces.variable.ignored", option="compression", value=name)
    return "none"


def read_timeout_s() -> float:
    """Returns the timeout for a batch. OpenTelemetry for Python measures it in seconds."""
    if text := read_variable("TIMEOUT"):
        with suppress(ValueError):
            if 0 < float(text) < inf:
                return float(text)
        log.warning("traces.variable.ignored", option="timeout", value=text)
    return TRACE_EXPORT_MS / 1000


def load_credentials(prefix: str) -> Any:
    """Calls the plugin that ``{prefix}_CREDENTIAL_PROVIDER`` selects. Returns None if it is unset.

    Raises:
        InvalidConfiguration: The plugin isn't installed.
    """
    if not (name := read_variable("CREDENTIAL_PROVIDER", prefix)):
        return None
    for provider in entry_points(group="opentelemetry_otlp_credential_provider", name=name):
        return provider.load()()
    raise InvalidConfiguration(
        f"the OpenTelemetry credential provider {name!r} is not installed. Install it, or unset "
        f"{prefix}_CREDENTIAL_PROVIDER"
    )
