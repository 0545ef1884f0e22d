"""The OTLP/gRPC exporter. It is imported only when gRPC is actually tried."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, cast

import grpc
from google.rpc.error_details_pb2 import RetryInfo
from google.rpc.status_pb2 import Status

from perdure.core.errors import InvalidConfiguration
from perdure.core.text_files import explain_unreadable, read_utf8
from perdure.node.tracing.collector_address import CollectorAddress
from perdure.node.tracing.otlp_exporter import (
    TransientFailure,
    load_credentials,
    read_compression,
    read_headers,
    read_variable,
)

_METHOD = "/opentelemetry.proto.collector.trace.v1.TraceService/Export"
_PREFIX = "OTEL_PYTHON_EXPORTER_OTLP_GRPC"
_COMPRESSIONS = {"gzip": grpc.Compression.Gzip, "deflate": grpc.Compression.Deflate}
_RETRYABLE_CODES = (
    "ABORTED,CANCELLED,DATA_LOSS,DEADLINE_EXCEEDED,OUT_OF_RANGE,RESOURCE_EXHAUSTED,UNAVAILABLE"
)
# Without this, a new channel could inherit the reconnection delay of the one that it replaces.
_OPTIONS = (("grpc.use_local_subchannel_pool", 1),)


class GrpcExporter:
    """Sends each batch of spans to the collector in one gRPC call. Runs on the export thread."""

    def __init__(self, address: CollectorAddress, headers: Sequence[tuple[str, str]]) -> None:
        self._target = address.target
        self._headers = tuple(read_headers(headers).items())
        self._compression = _COMPRESSIONS.get(read_compression())
        self._credentials = _read_credentials() if address.is_secure else None
        codes = read_variable("RETRYABLE_ERROR_CODES", _PREFIX) or _RETRYABLE_CODES
        self._retryable_codes = {code.strip().upper() for code in codes.split(",")}
        self._channel = self._open_channel()

    def export(self, request: bytes, timeout_s: float) -> bool:
        make_call: Any = self._channel.unary_unary  # typed by its messages
        try:
            make_call(_METHOD)(request, timeout=timeout_s, metadata=self._headers)
        except grpc.RpcError as error:
            if error.code() is grpc.StatusCode.UNAVAILABLE:
                # The old channel would wait for up to two minutes before it reconnects.
                self._channel.close()
                self._channel = self._open_channel()
            if error.code().name in self._retryable_codes:
                raise TransientFailure(_find_delay_s(error.trailing_metadata())) from error
            return False
        return True

    def close(self) -> None:
        """Closes the channel. Any further export fails."""
        self._channel.close()

    def _open_channel(self) -> grpc.Channel:
        if self._credentials is None:
            return grpc.insecure_channel(self._target, _OPTIONS, self._compression)
        return grpc.secure_channel(self._target, self._credentials, _OPTIONS, self._compression)


def _find_delay_s(metadata: Any) -> float | None:
    """Returns the delay in a ``RetryInfo``, which is a status detail or a separate trailer."""
    trailers = dict(metadata or ())
    retry = RetryInfo.FromString(trailers.get("google.rpc.retryinfo-bin", b""))
    for detail in Status.FromString(trailers.get("grpc-status-details-bin", b"")).details:
        detail.Unpack(retry)  # ignores details of other types
    return retry.retry_delay.ToMilliseconds() / 1000 or None


def _read_credentials() -> grpc.ChannelCredentials:
    if (provided := load_credentials(_PREFIX)) is not None:
        return cast(grpc.ChannelCredentials, provided)
    certificate = _read_file("CLIENT_CERTIFICATE")
    # gRPC needs both or neither. As with HTTP, the certificate's file may include the key.
    key = certificate and (_read_file("CLIENT_KEY") or certificate)
    return grpc.ssl_channel_credentials(_read_file("CERTIFICATE"), key, certificate)


def _read_file(variable: str) -> bytes | None:
    """Returns the certificate or key that a variable points to, or None if it is unset."""
    if not (path := read_variable(variable)):
        return None
    try:
        return read_utf8(Path(path))
    except (OSError, ValueError) as error:
        raise InvalidConfiguration(
            f"the file {path} {explain_unreadable(error)}. Correct OTEL_EXPORTER_OTLP_{variable}"
        ) from error
