"""Responses of the ingress: statuses, headers, bodies."""

import json

import pytest

from perdure.access.caller import ANONYMOUS
from perdure.core.errors import NotReady
from perdure.core.ids import PartitionId
from perdure.engine.tables.invocations import Failure
from perdure.node.ingress import responses
from perdure.node.ingress.responses import Response

ID = "inv_1abc"


def header(response: Response, name: bytes) -> bytes | None:
    return next((value for known, value in response.headers if known == name), None)


def test_output() -> None:
    assert responses.output("a/b", ID, 0, b"1") == Response(
        200, [(b"x-restate-id", b"inv_1abc"), (b"content-type", b"a/b")], b"1"
    )
    assert header(responses.output("", ID, 0, b""), b"content-type") is None
    assert header(responses.output("a/b; q=\r\nx", ID, 0, b""), b"content-type") is None


def test_stored_output_has_its_expiry() -> None:
    stored = responses.output("a/b", ID, 1_795_339_962_244, b"1")
    assert header(stored, b"idempotency-expires") == b"2026-11-22T09:32:42.244+00:00"
    stored = responses.output("a/b", ID, 1 << 70, b"1")
    assert header(stored, b"idempotency-expires") == b"9999-12-31T23:59:59.999+00:00"


@pytest.mark.parametrize(
    ("code", "status"),
    [
        *((code, code) for code in (200, 404, 418, 599)),
        *((code, 500) for code in (0, 99, 101, 204, 205, 304, 500, 600, 999, 1000, 65535)),
    ],
)
def test_status_of_failures(code: int, status: int) -> None:
    response = responses.failure(Failure(code, "no"), ID, 0)
    assert response.status == status
    assert json.loads(response.body) == {"code": code, "message": "no", "source": "invocation"}
    assert header(response, b"x-restate-error-source") == b"invocation"
    assert header(response, b"content-type") == b"application/json"
    assert header(response, b"x-restate-id") == ID.encode()


def test_status_shows_the_whole_failure() -> None:
    failure = Failure(418, "no", (("k", "v"),), "at line 1")
    document = json.loads(responses.status(ID, True, failure).body)
    error = {"code": 418, "message": "no", "stacktrace": "at line 1", "metadata": {"k": "v"}}
    assert document == {"stage": "completed", "error": error}


def test_failure_with_all_fields() -> None:
    failure = Failure(500, "no", (("k", "v"),), "at line 1")
    assert json.loads(responses.failure(failure, ID, 0).body) == {
        "code": 500,
        "message": "no",
        "source": "invocation",
        "stacktrace": "at line 1",
        "metadata": {"k": "v"},
    }


def test_refusal() -> None:
    response = responses.rejection(NotReady("not yet"))
    assert response.status == 470
    assert json.loads(response.body) == {
        "code": 470,
        "message": "not yet",
        "source": "ingress",
        "restate_code": "REQ0007",
    }
    assert header(response, b"x-restate-error-source") == b"ingress"
    assert header(response, b"x-restate-id") is None
    assert header(responses.rejection(NotReady("not yet"), ID), b"x-restate-id") == ID.encode()


def test_sent() -> None:
    response = responses.sent(ID, 0, True)
    assert response.status == 202
    assert json.loads(response.body) == {"invocationId": ID, "status": "Accepted"}
    response = responses.sent(ID, 1_795_339_962_004, False)
    assert json.loads(response.body) == {
        "invocationId": ID,
        "executionTime": "2026-11-22T09:32:42.004000000Z",
        "status": "PreviouslyAccepted",
    }


def test_health_lookup_and_awakeables() -> None:
    assert json.loads(responses.health(["b", "a"], ANONYMOUS, []).body) == {"services": ["a", "b"]}
    halted = json.loads(responses.health([], ANONYMOUS, [PartitionId(2)]).body)
    assert halted == {"services": [], "halted_partitions": [2]}
    assert json.loads(responses.found(ID).body) == {"invocationId": ID}
    assert responses.accepted() == Response(202, [])


def test_preflight_mirrors() -> None:
    requested = [
        (b"access-control-request-headers", b"x-a, x-b"),
        (b"access-control-request-method", b"PUT"),
        (b"access-control-request-method", b"GET"),
    ]
    assert responses.preflight(requested) == Response(
        200,
        [
            (b"access-control-allow-methods", b"PUT"),
            (b"access-control-allow-headers", b"x-a, x-b"),
        ],
    )
    assert responses.preflight([]) == Response(200, [])
    assert responses.preflight([(b"access-control-request-method", b"\xff")]) == Response(200, [])


def test_cors_headers() -> None:
    plain = dict(responses.cors_headers(None))
    assert plain == {
        b"vary": b"origin, access-control-request-method, access-control-request-headers",
        b"access-control-allow-credentials": b"true",
        b"access-control-expose-headers": (
            b"x-restate-id, x-restate-error-source, idempotency-expires"
        ),
    }
    shared = dict(responses.cors_headers(b"http://a"))
    assert shared == {**plain, b"access-control-allow-origin": b"http://a"}
    assert dict(responses.cors_headers(b"a\r\nb")) == plain
