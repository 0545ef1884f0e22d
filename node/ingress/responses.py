"""Builds the ingress's HTTP responses.

All errors have the body ``{"code", "message", "source"}``. The source, which is also sent as a
header, is ``ingress`` for a rejected request and ``invocation`` for a terminal error. Clients use
it to decide whether to retry. Like admin API errors, ingress errors also include a stable
``restate_code``.
"""

from collections.abc import Iterable
from datetime import UTC, datetime

import msgspec

from perdure.access.authenticator import rejection_headers
from perdure.access.caller import Caller
from perdure.access.permissions import Permission
from perdure.core.errors import MethodNotAllowed, PerdureError
from perdure.core.ids import PartitionId
from perdure.engine.tables.invocations import Failure, Result
from perdure.web.codec_interface import Headers
from perdure.web.header_fields import combine

_JSON = (b"content-type", b"application/json")
_SOURCE_INGRESS = (b"x-restate-error-source", b"ingress")
_SOURCE_INVOCATION = (b"x-restate-error-source", b"invocation")
_VARY = (
    b"vary",
    b"origin, access-control-request-method, access-control-request-headers",
)
_CREDENTIALS = (b"access-control-allow-credentials", b"true")
# Cross-origin scripts can read only safelisted headers, unless others are explicitly exposed.
_EXPOSED = b"x-restate-id, x-restate-error-source, idempotency-expires"
_MIRRORED = (
    ("access-control-request-method", b"access-control-allow-methods"),
    ("access-control-request-headers", b"access-control-allow-headers"),
)
# Status codes that don't allow a response body.
_BODILESS = frozenset({204, 205, 304})
# The latest time that ``datetime`` can represent. Very long retention periods exceed it.
_TIME_MS_MAX = 253_402_300_799_999
_ENCODE = msgspec.json.Encoder().encode


class Response(msgspec.Struct, frozen=True):
    """An HTTP response. The content length, date and CORS headers are added later."""

    status: int
    headers: Headers
    body: bytes = b""


class _Error(msgspec.Struct, omit_defaults=True):
    code: int
    message: str
    source: str
    restate_code: str = ""
    stacktrace: str = ""
    metadata: dict[str, str] = {}


class _Sent(msgspec.Struct, omit_defaults=True, rename="camel"):
    invocation_id: str
    execution_time: str = ""
    status: str = ""


class _Reason(msgspec.Struct, omit_defaults=True):
    code: int
    message: str
    stacktrace: str = ""
    metadata: dict[str, str] = {}


class _Status(msgspec.Struct, omit_defaults=True):
    stage: str
    error: _Reason | None = None


class _Health(msgspec.Struct, omit_defaults=True):
    services: list[str]
    halted_partitions: list[PartitionId] = []


def output(content_type: str, id_text: str, expires_at_ms: int, value: bytes) -> Response:
    """Returns a 200 response that contains a handler's output.

    ``expires_at_ms`` is when the stored result expires, or 0 if it wasn't read from storage.
    """
    headers = _headers_for(id_text, expires_at_ms)
    if content_type and is_visible(content_type):
        headers.append((b"content-type", content_type.encode()))
    return Response(200, headers, value)


def failure(result: Failure, id_text: str, expires_at_ms: int) -> Response:
    """Returns the response for an invocation's terminal error.

    The error code is used as the HTTP status if possible. Otherwise, the status is 500.
    """
    code = result.code
    status = code if 200 <= code <= 599 and code not in _BODILESS else 500
    body = _Error(code, result.message, "invocation", "", result.stacktrace, dict(result.metadata))
    headers = _headers_for(id_text, expires_at_ms)
    headers += (_SOURCE_INVOCATION, _JSON)
    return Response(status, headers, _ENCODE(body))


def rejection(error: PerdureError, id_text: str | None = None) -> Response:
    """Returns the response for an ingress error, with the invocation ID if it is known."""
    headers = _headers_for(id_text, 0) if id_text is not None else []
    headers += (_SOURCE_INGRESS, _JSON)
    if isinstance(error, MethodNotAllowed):
        headers.append((b"allow", error.allowed.encode()))
    headers += rejection_headers(error)
    body = _Error(error.http_status, error.message, "ingress", error.code)
    return Response(error.http_status, headers, _ENCODE(body))


def sent(id_text: str, execute_at_ms: int, is_new: bool) -> Response:
    """Returns the response to an accepted send.

    ``execute_at_ms`` is 0 unless the send is delayed. ``is_new`` is false if an earlier request
    started the invocation.
    """
    time = ""
    if execute_at_ms:
        time = _moment(execute_at_ms).strftime("%Y-%m-%dT%H:%M:%S.")
        time += f"{execute_at_ms % 1000:03d}000000Z"
    body = _Sent(id_text, time, "Accepted" if is_new else "PreviouslyAccepted")
    return Response(202, [*_headers_for(id_text, 0), _JSON], _ENCODE(body))


def found(id_text: str) -> Response:
    """Returns the response to a successful lookup, which contains the invocation ID."""
    return Response(200, [_JSON], _ENCODE(_Sent(id_text)))


def status(id_text: str, is_started: bool, result: Result | None) -> Response:
    """Returns a response that reports an invocation as created, started or completed.

    ``result`` is None until the invocation completes. If it failed, the error is included.
    """
    stage, error = "started" if is_started else "created", None
    if result is not None:
        stage = "completed"
        if isinstance(result, Failure):
            metadata = dict(result.metadata)
            error = _Reason(result.code, result.message, result.stacktrace, metadata)
    return Response(200, [*_headers_for(id_text, 0), _JSON], _ENCODE(_Status(stage, error)))


def health(services: Iterable[str], caller: Caller, halted: list[PartitionId]) -> Response:
    """Returns the response to a health check.

    It lists the halted partitions, and the services that the caller has permission to call.
    """
    known = sorted(each for each in services if caller.has_partial_access(Permission.CALL, each))
    return Response(200, [_JSON], _ENCODE(_Health(known, halted)))


def readiness(waits_for: str) -> Response:
    """Returns the response to a readiness probe: 200 if the node is ready, and 503 otherwise.

    ``waits_for`` is the reason why the node isn't ready, or an empty string.
    """
    document = {"is_ready": not waits_for, "waits_for": [waits_for] if waits_for else []}
    return Response(503 if waits_for else 200, [_JSON], _ENCODE(document))


def accepted() -> Response:
    """Returns an empty 202 response."""
    return Response(202, [])


def preflight(request_headers: Headers) -> Response:
    """Returns a CORS preflight response that allows the requested method and headers."""
    requested = combine(request_headers)
    headers = [
        (allow, requested[request].encode())
        for request, allow in _MIRRORED
        if request in requested and is_visible(requested[request])
    ]
    return Response(200, headers)


def cors_headers(origin: bytes | None, exposed: bytes = _EXPOSED) -> Headers:
    """Returns CORS headers that let ``origin`` read the response and its ``exposed`` headers."""
    fields = [_VARY, _CREDENTIALS, (b"access-control-expose-headers", exposed)]
    if origin is None or not is_visible(origin.decode("latin-1")):
        return fields
    return [*fields, (b"access-control-allow-origin", origin)]


def is_visible(text: str) -> bool:
    """Returns whether a header value contains only visible ASCII characters, spaces and tabs."""
    if text.isascii() and text.isprintable():
        return True
    return text.isascii() and text.replace("\t", " ").isprintable()


def _headers_for(id_text: str, expires_at_ms: int) -> Headers:
    headers = [(b"x-restate-id", id_text.encode())]
    if expires_at_ms:
        headers.append((b"idempotency-expires", _rfc3339_ms(expires_at_ms)))
    return headers


def _rfc3339_ms(time_ms: int) -> bytes:
    return _moment(time_ms).isoformat(timespec="milliseconds").encode()


def _moment(time_ms: int) -> datetime:
    time_ms = min(time_ms, _TIME_MS_MAX)
    moment = datetime.fromtimestamp(time_ms // 1000, UTC)
    return moment.replace(microsecond=time_ms % 1000 * 1000)
