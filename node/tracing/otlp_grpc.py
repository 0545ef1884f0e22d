"""The OTLP/gRPC exporter. It is imported only when gRPC is actually tried."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import grpc

from perdure.core.errors import InvalidConfiguration
from perdure.core.limits import TRACE_EXPORT_MS
from perdure.core.text_files import explain_unreadable, read_utf8
from perdure.node.tracing.collector_address import CollectorAddress
from perdure.node.tracing.otlp_http import read_variable

_METHOD = "/opentelemetry.proto.collector.trace.v1.TraceService/Export"


class GrpcExporter:
    """Sends each batch of spans to the collector in one gRPC call. Runs on the export thread."""

    def __init__(self, address: CollectorAddress, headers: Sequence[tuple[str, str]]) -> None:
        self._headers = tuple(headers)
        self._channel = (
            grpc.secure_channel(address.target, grpc.ssl_channel_credentials(_read_authority()))
            if address.is_secure
            else grpc.insecure_channel(address.target)
        )
        make_call: Any = self._channel.unary_unary  # typed by its messages
        self._call = make_call(_METHOD)

    def export(self, request: bytes) -> bool:
        """Sends a batch, and returns whether the collector accepted it.

        Time spent waiting for a connection counts toward the export timeout.
        """
        try:
            self._call(
                request,
                timeout=TRACE_EXPORT_MS / 1000,
                metadata=self._headers,
                wait_for_ready=True,
            )
        except grpc.RpcError:
            return False
        return True

    def close(self) -> None:
        """Closes the channel. Any further export fails."""
        self._channel.close()


def _read_authority() -> bytes | None:
    """Returns the configured CA certificate, or None to use the default roots."""
    if not (path := read_variable("CERTIFICATE")):
        return None
    try:
        return read_utf8(Path(path))
    except (OSError, ValueError) as error:
        raise InvalidConfiguration(
            f"the collector's certificate {path} {explain_unreadable(error)}. Correct "
            "OTEL_EXPORTER_OTLP_CERTIFICATE"
        ) from error
