"""Discovery requests, and what their responses mean."""

import pytest

from perdure.core.errors import (
    BadManifest,
    BadRequest,
    DiscoveryFailed,
    EndpointSpeaksHttp1,
    PerdureError,
    ProtocolRangeUnsupported,
)
from perdure.node.invoker.clients.discovery import DISCOVERY_RETRIES_MAX, DISCOVERY_RETRY_INITIAL_MS
from perdure.node.registry.discovery_protocol import (
    DiscoveryOutcome,
    DiscoveryResponse,
    Endpoint,
    ManifestFound,
    RetryDiscovery,
    TooLong,
    check_headers,
    check_response,
    request_headers,
    retry_policy,
    target_of,
)
from perdure.node.registry.manifest import MANIFEST_TYPES
from perdure.web.request_stream import StreamFailure

_PLAIN = Endpoint(uri="http://h:1/base?x=1", headers={"authorization": "Bearer t"})
_MANIFEST = (
    b'{"protocolMode": "BIDI_STREAM", "minProtocolVersion": 5, "maxProtocolVersion": 7,'
    b' "services": [{"name": "A", "ty": "SERVICE", "handlers": [{"name": "run"}]}]}'
)


def response(
    status: int = 200, content_type: str | None = MANIFEST_TYPES[0], body: bytes = _MANIFEST
) -> DiscoveryResponse:
    headers = [(b"x-restate-server", b"sdk/1.0")]
    if content_type is not None:
        headers.append((b"content-type", content_type.encode()))
    return DiscoveryResponse(status=status, headers=headers, body=body, http_version="HTTP/2.0")


@pytest.mark.parametrize(
    ("uri", "use_http_11", "version"),
    [
        ("http://h/", False, "HTTP/2.0"),
        ("http://h/", True, "HTTP/1.1"),
        ("https://h/", False, None),
        ("https://h/", True, "HTTP/1.1"),
    ],
)
def test_http_version_of_the_request(uri: str, use_http_11: bool, version: str | None) -> None:
    origin, _ = target_of(Endpoint(uri=uri, use_http_11=use_http_11), "/discover")
    assert origin.http_version == version


def test_discovery_request() -> None:
    origin, target = target_of(_PLAIN, "/discover")
    assert (origin.host, origin.port, target) == ("h", 1, "/base/discover?x=1")
    assert request_headers(_PLAIN, "prod") == [
        (
            b"accept",
            b"application/vnd.restate.endpointmanifest.v1+json, "
            b"application/vnd.restate.endpointmanifest.v2+json, "
            b"application/vnd.restate.endpointmanifest.v3+json, "
            b"application/vnd.restate.endpointmanifest.v4+json, "
            b"application/vnd.restate.endpointmanifest.v5+json",
        ),
        (b"x-restate-cluster-name", b"prod"),
        (b"authorization", b"Bearer t"),
    ]


@pytest.mark.parametrize("content_type", MANIFEST_TYPES)
@pytest.mark.parametrize("status", [200, 201])
def test_valid_manifest(status: int, content_type: str) -> None:
    found = check_response(_PLAIN, response(status, content_type))
    assert isinstance(found, ManifestFound)
    assert found.http_version == "HTTP/2.0"
    assert found.discovered.sdk_version == "sdk/1.0"


@pytest.mark.parametrize("status", [408, 429, 500, 502, 503, 504])
def test_temporary_statuses_are_retried(status: int) -> None:
    verdict = check_response(_PLAIN, response(status))
    assert isinstance(verdict, RetryDiscovery) and isinstance(verdict.error, DiscoveryFailed)
    assert str(status) in verdict.error.message


def test_reason_of_a_service_is_passed_on() -> None:
    verdict = check_response(_PLAIN, response(500, "text/plain; charset=utf-8", b"no\n  schema"))
    assert isinstance(verdict, RetryDiscovery)
    assert verdict.error.message.endswith("with HTTP status 500: no schema")


@pytest.mark.parametrize("status", [301, 400, 401, 403, 404, 405, 415, 501, 505])
def test_permanent_statuses_are_not_retried(status: int) -> None:
    with pytest.raises(DiscoveryFailed) as caught:
        check_response(_PLAIN, response(status))
    assert caught.value.http_status == 500


@pytest.mark.parametrize(
    ("outcome", "error"),
    [
        (response(content_type=None), BadManifest),
        (response(content_type="application/json"), BadManifest),
        (response(content_type=f"{MANIFEST_TYPES[0]}; charset=utf-8"), BadManifest),
        (response(content_type=MANIFEST_TYPES[0].replace("v1", "v9")), BadManifest),
        (response(body=b""), BadManifest),
        (response(body=b"{}"), BadManifest),
        (
            response(body=_MANIFEST.replace(b"5", b"8").replace(b"7", b"9")),
            ProtocolRangeUnsupported,
        ),
        (TooLong("too many bytes", True), BadManifest),
        (StreamFailure("broken", "not HTTP/2"), EndpointSpeaksHttp1),
    ],
)
def test_permanent_failures(outcome: DiscoveryOutcome, error: type[PerdureError]) -> None:
    with pytest.raises(error):
        check_response(_PLAIN, outcome)


@pytest.mark.parametrize(
    ("endpoint", "outcome", "hints"),
    [
        (_PLAIN, StreamFailure("connect", "refused"), False),
        (_PLAIN, StreamFailure("refused", "going away"), False),
        (_PLAIN, StreamFailure("lost", "closed"), True),
        (Endpoint(uri="http://h/", use_http_11=True), StreamFailure("lost", "closed"), False),
        (Endpoint(uri="http://h/", use_http_11=True), StreamFailure("broken", "junk"), False),
        (Endpoint(uri="https://h/"), StreamFailure("broken", "junk"), False),
        (_PLAIN, TooLong("too late", False), False),
    ],
)
def test_temporary_failures(endpoint: Endpoint, outcome: DiscoveryOutcome, hints: bool) -> None:
    verdict = check_response(endpoint, outcome)
    assert isinstance(verdict, RetryDiscovery) and isinstance(verdict.error, DiscoveryFailed)
    assert ("use_http_11" in verdict.error.message) == hints
    assert endpoint.uri in verdict.error.message


def test_retry_policy() -> None:
    policy = retry_policy(DISCOVERY_RETRY_INITIAL_MS, DISCOVERY_RETRIES_MAX)
    assert [policy.delay_ms(retry) for retry in range(1, 6)] == [100, 200, 400, 800, None]


def test_additional_headers() -> None:
    assert check_headers({"X-A": " b ", "authorization": "t"}) == {"x-a": "b", "authorization": "t"}
    bad = {"": "x", "a b": "x", "a:": "x", "ä": "x", "x": "a\nb", "y": "ä", "TE": "x"}
    for name, value in bad.items():
        with pytest.raises(BadRequest):
            check_headers({name: value})
