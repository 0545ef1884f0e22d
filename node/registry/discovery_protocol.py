"""A sans-I/O implementation of the service discovery protocol.

This module builds requests and interprets responses. ``node/invoker/clients/discovery.py`` does
the I/O.
"""

import re
from urllib.parse import urlsplit

import msgspec

from perdure.core.errors import (
    BadManifest,
    BadRequest,
    DiscoveryFailed,
    EndpointSpeaksHttp1,
    PerdureError,
    StreamModeUnsupported,
)
from perdure.core.limits import MANIFEST_BYTES_MAX
from perdure.core.retry import RetryPolicy
from perdure.node.registry.catalogue import locate
from perdure.node.registry.manifest import MANIFEST_TYPES, Discovered, parse_manifest
from perdure.node.registry.model import Function
from perdure.web.codec_interface import Headers
from perdure.web.request_stream import Origin, StreamFailure

HTTP_1 = "HTTP/1.1"
HTTP_2 = "HTTP/2.0"
DISCOVERY_PATH = "/discover"

_RETRIED_STATUSES = frozenset({408, 429, 500, 502, 503, 504})
_HEADER_NAME = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_HEADER_VALUE = re.compile(r"[\t\x20-\x7e]*")
# The HTTP client controls these headers, so a custom value would conflict with its own.
_CONNECTION_HEADERS = frozenset(
    {"connection", "content-length", "host", "transfer-encoding", "upgrade", "te", "keep-alive"}
)
_UNTRUSTED = (
    ": the service doesn't trust this node. If it has identity keys, it accepts only requests that "
    "are signed with one of them (invoker.request-identity-private-key-pem-file)"
)
_STATUS_ADVICE = {401: _UNTRUSTED, 404: ": is this the address of a service?"}
_REASON_BYTES_MAX = 1000
_SDK_VERSION_LENGTH_MAX = 200


class Endpoint(msgspec.Struct, frozen=True, kw_only=True):
    """A URI or AWS Lambda function that hosts services."""

    uri: str = ""
    use_http_11: bool = False
    # Additional headers to send with every request.
    headers: dict[str, str] = msgspec.field(default_factory=dict[str, str])
    function: Function | None = None

    @property
    def address(self) -> str:
        """The endpoint's URI, or its ARN if it is a Lambda function."""
        return self.uri if self.function is None else self.function.arn


class DiscoveryResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A complete response to a discovery request."""

    status: int
    headers: Headers
    body: bytes
    http_version: str

    def header(self, name: bytes) -> str | None:
        """Returns a header's first value, or None if it is absent. ``name`` is case-sensitive."""
        for known, value in self.headers:
            if known == name:
                return value.decode("latin-1")
        return None


class TooLong(msgspec.Struct, frozen=True):
    """A discovery failure caused by a response that was too large or too slow."""

    reason: str
    # True if retrying wouldn't help.
    is_final: bool


DiscoveryOutcome = DiscoveryResponse | StreamFailure | TooLong


class RetryDiscovery(msgspec.Struct, frozen=True):
    """A transient failure. The caller should retry, and raise ``error`` if no attempts remain."""

    error: PerdureError


class ManifestFound(msgspec.Struct, frozen=True, kw_only=True):
    """A successful discovery: the parsed manifest, and the HTTP version used to fetch it."""

    discovered: Discovered
    http_version: str


def check_headers(headers: dict[str, str]) -> dict[str, str]:
    """Validates a deployment's custom request headers, and returns them with lowercase names.

    Raises:
        BadRequest: A header is malformed or reserved for the HTTP client.
    """
    checked: dict[str, str] = {}
    for name, value in headers.items():
        if not _HEADER_NAME.fullmatch(name) or name.lower() in _CONNECTION_HEADERS:
            raise BadRequest(f"additional_headers: {name!r} can't be set as a header")
        if not _HEADER_VALUE.fullmatch(value):
            raise BadRequest(f"additional_headers: the value of {name!r} isn't printable ASCII")
        checked[name.lower()] = value.strip()
    return checked


def target_of(endpoint: Endpoint, path: str) -> tuple[Origin, str]:
    """Returns the origin and HTTP request target for an endpoint's path, such as ``/discover``.

    The origin also specifies the HTTP version, from which SDKs infer their protocol mode. Setting
    ``endpoint.use_http_11`` forces HTTP/1.1. Otherwise, TLS connections negotiate the version, and
    cleartext connections use HTTP/2 with prior knowledge.
    """
    is_cleartext = urlsplit(endpoint.uri).scheme == "http"
    version = HTTP_1 if endpoint.use_http_11 else (HTTP_2 if is_cleartext else None)
    origin, prefix, query = locate(endpoint.uri, version)
    return origin, f"{prefix}{path}{query}"


def request_headers(endpoint: Endpoint, cluster_name: str) -> Headers:
    """Returns the headers for a discovery request, including the accepted manifest formats."""
    accept = (b"accept", ", ".join(MANIFEST_TYPES).encode())
    return [accept, *common_headers(endpoint, cluster_name)]


def common_headers(endpoint: Endpoint, cluster_name: str) -> Headers:
    """Returns an endpoint's custom headers, plus a header with the cluster's name.

    This is used for every kind of request except invocations.
    """
    headers: Headers = [(b"x-restate-cluster-name", cluster_name.encode())]
    headers.extend((name.encode(), value.encode()) for name, value in endpoint.headers.items())
    return headers


def check_response(endpoint: Endpoint, outcome: DiscoveryOutcome) -> ManifestFound | RetryDiscovery:
    """Returns the endpoint's manifest, or ``RetryDiscovery`` after a transient failure.

    Raises:
        PerdureError: Discovery failed with a non-retryable error.
    """
    match outcome:
        case StreamFailure(kind="broken") if _uses_prior_knowledge(endpoint):
            raise EndpointSpeaksHttp1(
                f"{endpoint.address} doesn't respond over HTTP/2 ({outcome.message}): if it "
                'speaks HTTP/1.1 only, register it with "use_http_11": true'
            )
        case StreamFailure(kind="broken") if endpoint.function is not None:
            raise DiscoveryFailed(f"{endpoint.address}: {outcome.message}")
        case StreamFailure():
            hint = ""
            if outcome.kind == "lost" and _uses_prior_knowledge(endpoint):
                hint = '; if it speaks HTTP/1.1 only, register it with "use_http_11": true'
            return RetryDiscovery(DiscoveryFailed(f"{endpoint.address}: {outcome.message}{hint}"))
        case TooLong(reason=reason, is_final=is_final):
            if is_final:
                raise BadManifest(f"{endpoint.address}: {reason}")
            return RetryDiscovery(DiscoveryFailed(f"{endpoint.address}: {reason}"))
        case DiscoveryResponse():
            return _check_http_response(endpoint, outcome)


def is_too_large(size: int) -> bool:
    """Returns whether a response body of ``size`` bytes exceeds the manifest size limit."""
    return size > MANIFEST_BYTES_MAX


def retry_policy(initial_ms: int, retries_max: int) -> RetryPolicy:
    """Returns the exponential backoff policy for discovery."""
    return RetryPolicy(
        initial_interval_ms=initial_ms,
        exponentiation_factor=2.0,
        interval_ms_max=None,
        attempts_max=retries_max + 1,
    )


def _check_http_response(
    endpoint: Endpoint, response: DiscoveryResponse
) -> ManifestFound | RetryDiscovery:
    status = response.status
    if not 200 <= status < 300:
        error = DiscoveryFailed(
            f"{endpoint.address} responded to discovery with HTTP status {status}"
            + _STATUS_ADVICE.get(status, _reason(response))
        )
        if status in _RETRIED_STATUSES:
            return RetryDiscovery(error)
        raise error
    content_type = response.header(b"content-type")
    if content_type is None or content_type.lower() not in MANIFEST_TYPES:
        raise BadManifest(
            f"discovery of {endpoint.address} returned content type {content_type!r}, expected "
            f"one of {', '.join(MANIFEST_TYPES)}: is this the address of a service?"
        )
    sdk_version = response.header(b"x-restate-server")
    if sdk_version is not None:
        sdk_version = sdk_version[:_SDK_VERSION_LENGTH_MAX]
    discovered = parse_manifest(response.body, sdk_version)
    if endpoint.function is not None and discovered.is_bidirectional:
        raise StreamModeUnsupported(
            f"{endpoint.address} declares bidirectional streaming, which AWS Lambda doesn't "
            "support: serve it with the SDK's handler for AWS Lambda"
        )
    return ManifestFound(discovered=discovered, http_version=response.http_version)


def _reason(response: DiscoveryResponse) -> str:
    """Formats a response's body as a suffix for an error message: ``": text"``.

    Returns an empty string unless the body is plain text. This keeps a proxy's HTML error page out
    of the message.
    """
    if not (response.header(b"content-type") or "").lower().startswith("text/plain"):
        return ""
    text = " ".join(response.body[:_REASON_BYTES_MAX].decode(errors="replace").split())
    return f": {text}" if text else ""


def _uses_prior_knowledge(endpoint: Endpoint) -> bool:
    return not endpoint.use_http_11 and urlsplit(endpoint.address).scheme == "http"
