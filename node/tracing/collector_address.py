"""Derives an OpenTelemetry collector's protocol and address from its configured URL."""

from urllib.parse import urlsplit

import msgspec

GRPC_PORT = 4317
_TRACES_PATH = "v1/traces"
_SECURE = ("https", "grpcs", "otlp+https")


class CollectorAddress(msgspec.Struct, frozen=True):
    """The protocol and address with which to connect to an OpenTelemetry collector."""

    is_grpc: bool
    is_secure: bool
    # ``host:port`` for gRPC, or the request URL for HTTP.
    target: str

    @property
    def protocol(self) -> str:
        return "gRPC" if self.is_grpc else "HTTP"


def read_collector_addresses(url: str) -> tuple[CollectorAddress, ...]:
    """Returns the addresses to try for a ``tracing-endpoint`` URL, most likely first.

    An ``http`` or ``https`` URL could mean either gRPC or HTTP. If it uses gRPC's standard port,
    4317, gRPC is tried first. Otherwise HTTP is tried first, followed by gRPC if the URL has no
    path. For HTTP, the path defaults to ``/v1/traces``.
    """
    parts = urlsplit(url)
    is_secure = parts.scheme in _SECURE
    host = f"[{parts.hostname}]" if ":" in (parts.hostname or "") else parts.hostname
    is_open = parts.scheme in ("http", "https")
    usual_port = (443 if is_secure else 80) if is_open else GRPC_PORT
    grpc = CollectorAddress(True, is_secure, f"{host}:{parts.port or usual_port}")
    if parts.scheme.startswith("grpc"):
        return (grpc,)
    path = parts.path.strip("/")
    scheme = "https" if is_secure else "http"
    http = CollectorAddress(False, is_secure, f"{scheme}://{parts.netloc}/{path or _TRACES_PATH}")
    if is_open and parts.port == GRPC_PORT:
        return (grpc, http)
    return (http, grpc) if is_open and not path else (http,)
