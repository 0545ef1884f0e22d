"""Status codes of valid and invalid ingress requests, decoding of keys, and body limits."""

import http.client
import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

import pytest
from tests.compatibility.conformance import protocol
from tests.compatibility.conformance.conftest import endpoint_deployer
from tests.compatibility.conformance.http_client import MISSING_INVOCATION, Response
from tests.compatibility.conformance.scripted_endpoint import Attempt, manifest, service
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services_client import unique_name
from tests.support.polling import DEADLINE_SECONDS

from perdure.proto import service_pb2 as pb

JSON = {"content-type": "application/json"}
AWAKEABLE = "sign_1zLGBtA1oKtvphDCDeoVNMkyIxrnZiezqAAAAEg"
BODY_BYTES_MAX = 32 * 1024 * 1024
CHUNK_BYTES = 64 * 1024


@pytest.fixture(scope="module")
def echo(server: Server) -> Iterator[str]:
    """Name of a service whose handlers return their request as JSON.

    An object and a workflow have the same name with a suffix.
    """
    name = unique_name("Echo")

    async def script(attempt: Attempt) -> None:
        _, entries = await protocol.accept(attempt)
        received = entries[0].parse(pb.InputCommandMessage)
        headers = {header.key: header.value for header in received.headers}
        key = attempt.headers.get("x-restate-service-key", "")
        request = {"body": received.value.content.decode(), "headers": headers, "key": key}
        await protocol.finish(attempt, json.dumps(request).encode())

    json_payloads: dict[str, object] = {
        "input": {"required": False, "contentType": "application/json", "jsonSchema": {}},
        "output": {"contentType": "application/json"},
    }
    handlers: list[dict[str, object]] = [
        {"name": "echo", **json_payloads},
        {"name": "empty", "input": {"required": False}},
    ]
    services: list[dict[str, Any]] = [
        service(name, handlers=handlers),
        {"name": f"{name}.Object", "ty": "VIRTUAL_OBJECT", "handlers": handlers},
        {
            "name": f"{name}.Workflow",
            "ty": "WORKFLOW",
            "handlers": [{"name": "run", "ty": "WORKFLOW"}, {"name": "echo", **json_payloads}],
        },
    ]
    scripts = {
        f"{service['name']}/{handler}": script
        for service in services
        for handler in ("echo", "empty", "run")
    }
    with endpoint_deployer(server) as deploy:
        deploy(manifest(services), scripts)
        yield name


REQUESTS: list[tuple[str, str, dict[str, str], bytes | None, int]] = [
    # method, path, headers, body, status
    ("POST", "/{echo}/echo", JSON, b'"x"', 200),
    ("GET", "/{echo}/echo", {}, None, 200),
    ("POST", "/{echo}/echo", {"content-type": "application/json; charset=utf-8"}, b'"x"', 200),
    ("POST", "/{echo}/echo/", JSON, b'"x"', 200),
    ("POST", "//{echo}/echo", JSON, b'"x"', 200),
    ("POST", "/restate/call/{echo}/echo", JSON, b'"x"', 200),
    ("POST", "/restate/send/{echo}/echo", JSON, b'"x"', 202),
    ("POST", "/{echo}/echo/send", JSON, b'"x"', 202),
    ("POST", "/{echo}/echo/send?delay=1ms", JSON, b'"x"', 202),
    ("POST", "/{echo}/echo/send?delay=PT0S", JSON, b'"x"', 202),
    ("POST", "/{echo}/echo/send?delay=1h%2030m", JSON, b'"x"', 202),
    ("GET", "/{echo}/empty", {}, None, 200),
    ("POST", "/{echo}/echo", {}, b'"x"', 400),
    ("POST", "/{echo}/echo", {"content-type": "text/plain"}, b'"x"', 400),
    ("POST", "/{echo}/echo", JSON, b"", 400),
    ("POST", "/{echo}/empty", JSON, b'"x"', 400),
    ("PUT", "/{echo}/echo", JSON, b'"x"', 405),
    ("DELETE", "/{echo}/echo", {}, None, 405),
    ("POST", "/{echo}/missing", JSON, b'"x"', 404),
    ("POST", "/Missing/echo", JSON, b'"x"', 404),
    ("POST", "/{echo}/ec%68o", JSON, b'"x"', 404),
    ("POST", "/{echo}", JSON, b'"x"', 400),
    ("GET", "/", {}, None, 400),
    ("GET", "/openapi", {}, None, 400),
    ("GET", "/restate", {}, None, 400),
    ("GET", "/restate/nothing", {}, None, 404),
    ("POST", "/{echo}/key/echo", JSON, b'"x"', 400),
    ("POST", "/{echo}/echo/send/more", JSON, b'"x"', 400),
    ("POST", "/{echo}.Object/echo", JSON, b'"x"', 400),
    ("POST", "/{echo}.Object/%ff%fe/echo", JSON, b'"x"', 400),
    ("POST", "/restate/call/{echo}/echo/send", JSON, b'"x"', 400),
    ("POST", "/{echo}/echo?delay=1s", JSON, b'"x"', 400),
    ("POST", "/{echo}/echo/send?delay=soon", JSON, b'"x"', 400),
    ("POST", "/{echo}/echo/send?delay=", JSON, b'"x"', 400),
    ("POST", "/{echo}/echo/send?delay=-1s", JSON, b'"x"', 400),
    ("POST", "/{echo}/echo/send?delay=P1M", JSON, b'"x"', 400),
    ("POST", "/{echo}.Workflow/k/run", {**JSON, "idempotency-key": "i"}, b'"x"', 400),
    ("POST", "/{echo}/echo", {**JSON, "x-restate-limit-key": "a"}, b'"x"', 400),
    ("POST", "/restate/health", {}, b"", 405),
    ("GET", f"/restate/invocation/{MISSING_INVOCATION}/attach", {}, None, 404),
    ("GET", f"/restate/invocation/{MISSING_INVOCATION}/output", {}, None, 404),
    ("GET", "/restate/invocation/inv_1short/attach", {}, None, 400),
    ("GET", "/restate/invocation/nonsense/output", {}, None, 400),
    ("GET", "/restate/workflow/{echo}.Workflow/missing/output", {}, None, 404),
    ("POST", "/restate/awakeables/nonsense/resolve", JSON, b"1", 400),
    ("POST", "/restate/awakeables/sign_1AAAA/resolve", JSON, b"1", 400),
    ("GET", f"/restate/awakeables/{AWAKEABLE}/resolve", {}, None, 405),
    ("POST", f"/restate/awakeables/{AWAKEABLE}/resolve", JSON, b"1", 202),
    ("POST", f"/restate/a/{AWAKEABLE}/reject", {}, b"", 202),
    ("POST", f"/restate/awakeables/{AWAKEABLE}/nothing", {}, b"", 404),
    ("POST", f"/restate/awakeables/{AWAKEABLE}", {}, b"", 400),
    ("POST", "/restate/awakeables/prom_1AAAA/resolve", {}, b"", 400),
    ("HEAD", "/{echo}/empty", {}, None, 405),
    ("PATCH", "/{echo}/echo", JSON, b'"x"', 405),
    ("PUT", "/Missing/echo", {}, b"", 404),
    ("PUT", "/{echo}/missing", {}, b"", 404),
    ("OPTIONS", "/{echo}", {}, None, 200),
    ("GET", "/{echo}/echo/a/b/c/d/e/f", {}, None, 400),
    ("POST", "/{echo}/echo", {**JSON, "idempotency-key": ""}, b'"x"', 200),
    ("POST", "/restate/call/{echo}.Object/k/echo", JSON, b'"x"', 200),
    ("POST", "/restate/send/{echo}.Object/k/echo?delay=1ms", JSON, b'"x"', 202),
    ("POST", "/restate/call/{echo}", JSON, b'"x"', 400),
    ("POST", "/restate/call/Missing/echo", JSON, b'"x"', 404),
    ("POST", "/{echo}/echo/send?DELAY=1ms", JSON, b'"x"', 202),
    ("POST", "/{echo}/echo/send?delay=1ms&delay=soon", JSON, b'"x"', 202),
    ("POST", "/{echo}/echo/send?delay=60+sec", JSON, b'"x"', 202),
    ("POST", "/{echo}/echo/send?delay=1w", JSON, b'"x"', 202),
    ("POST", "/{echo}/echo/send?delay=P1W", JSON, b'"x"', 202),
    ("POST", "/{echo}/echo/send?delay=1.5h", JSON, b'"x"', 202),
    ("POST", "/{echo}/echo/send?delay=pt1s", JSON, b'"x"', 202),
    ("POST", "/{echo}/echo/send?delay=1H", JSON, b'"x"', 400),
    ("POST", "/{echo}/echo/send?limit-key=a", JSON, b'"x"', 400),
    ("GET", "/restate/health/more", {}, None, 200),
    ("GET", f"/restate/status/{MISSING_INVOCATION}", {}, None, 404),
    ("GET", "/restate/status/inv_1short", {}, None, 400),
    ("POST", "/restate/status", JSON, b"{", 400),
    ("POST", f"/restate/status/{MISSING_INVOCATION}", {}, None, 405),
    ("GET", f"/restate/attach/{MISSING_INVOCATION}", {}, None, 404),
    ("GET", f"/restate/output/{MISSING_INVOCATION}", {}, None, 404),
    ("POST", f"/restate/output/{MISSING_INVOCATION}", {}, None, 405),
    ("GET", "/restate/lookup", {}, None, 405),
    ("GET", "/restate/invocation/{echo}/echo/nokey/output", {}, None, 404),
    ("GET", "/restate/invocation/{echo}/echo/nokey/attach", {}, None, 404),
    ("GET", "/restate/invocation/{echo}/missing/nokey/output", {}, None, 404),
    ("GET", "/restate/invocation/Missing/echo/nokey/output", {}, None, 404),
    ("GET", "/restate/workflow/{echo}/k/output", {}, None, 404),
    ("GET", "/restate/workflow/Missing/k/output", {}, None, 404),
    ("POST", "/restate/lookup", JSON, b'{"target": "invocation", "invocationId": "x"}', 400),
]


@pytest.mark.parametrize(("method", "path", "headers", "body", "status"), REQUESTS)
def test_status_of_request(
    server: Server,
    echo: str,
    method: str,
    path: str,
    headers: dict[str, str],
    body: bytes | None,
    status: int,
) -> None:
    response = server.ingress.request(method, path.format(echo=echo), body, headers)

    assert response.status == status, response.body
    if status >= 400 and method != "HEAD":
        _check_ingress_error(response, status)


def _check_ingress_error(response: Response, status: int) -> None:
    assert response.headers["content-type"] == "application/json"
    body = response.json()
    assert body["code"] == status
    assert body["message"]
    assert response.headers["x-restate-error-source"] == body["source"]


@pytest.mark.parametrize(
    ("segment", "key"),
    [
        ("a%2Fb", "a%2Fb"),
        ("a+b%20c", "a%2Bb%20c"),
        ("a%zz", "a%25zz"),
        ("", ""),
        ("%C3%A9", "%C3%A9"),
    ],
)
def test_object_key_is_decoded_once(server: Server, echo: str, segment: str, key: str) -> None:
    response = server.ingress.request("POST", f"/{echo}.Object/{segment}/echo", b'"x"', JSON)

    assert response.json()["key"] == key


def test_handler_receives_body_and_headers(server: Server, echo: str) -> None:
    headers = {**JSON, "X-Custom": "1", "Idempotency-Key": unique_name("key"), "Cookie": "a=b"}
    response = server.ingress.request("POST", f"/{echo}/echo?q=1", b'{"a": 1}', headers)

    request = response.json()
    assert request["body"] == '{"a": 1}'
    assert request["headers"]["x-custom"] == "1"
    assert request["headers"]["cookie"] == "a=b"
    assert request["headers"]["x-restate-ingress-path"] == f"/{echo}/echo?q=1"
    assert not {"host", "idempotency-key", "connection"} & set(request["headers"])


DIFFERING: list[tuple[str, dict[str, str], bytes]] = [
    # handler, headers, body
    ("echo", {"content-type": "Application/JSON"}, b'"x"'),
    ("echo", {**JSON, "x-name": "b\xe9r"}, b'"x"'),
    ("empty", JSON, b""),
]


@pytest.mark.differs("lenient-headers")
@pytest.mark.parametrize(("handler", "headers", "body"), DIFFERING)
def test_harmless_headers_are_accepted(
    server: Server, echo: str, handler: str, headers: dict[str, str], body: bytes
) -> None:
    assert server.ingress.request("POST", f"/{echo}/{handler}", body, headers).status == 200


@pytest.mark.differs("repeated-headers")
def test_handler_receives_all_lines_of_a_header(server: Server, echo: str) -> None:
    connection = http.client.HTTPConnection(
        urlsplit(server.ingress.url).netloc, timeout=DEADLINE_SECONDS
    )
    try:
        connection.putrequest("GET", f"/{echo}/echo")
        for name, value in (("x-tag", "a"), ("x-tag", "b"), ("cookie", "a=1"), ("cookie", "b=2")):
            connection.putheader(name, value)
        connection.endheaders()
        headers = json.loads(connection.getresponse().read())["headers"]
        assert headers["x-tag"] == "a, b"
        assert headers["cookie"] == "a=1; b=2"
    finally:
        connection.close()


def test_content_length_over_limit_is_rejected_before_body(server: Server, echo: str) -> None:
    connection = http.client.HTTPConnection(
        urlsplit(server.ingress.url).netloc, timeout=DEADLINE_SECONDS
    )
    try:
        connection.putrequest("POST", f"/{echo}/echo")
        connection.putheader("content-type", "application/json")
        connection.putheader("content-length", str(BODY_BYTES_MAX + 1))
        connection.endheaders()
        assert connection.getresponse().status == 413
    finally:
        connection.close()


async def _return_input_length(attempt: Attempt) -> None:
    _, entries = await protocol.accept(attempt)
    content = entries[0].parse(pb.InputCommandMessage).value.content
    await protocol.finish(attempt, b"%d" % len(content))


@pytest.fixture
def lengths(server: Server) -> Iterator[str]:
    """Name of a service whose handler returns the length of its input."""
    name = unique_name("Lengths")
    with endpoint_deployer(server) as deploy:
        deploy(
            manifest([service(name, "input_length")]),
            {f"{name}/input_length": _return_input_length},
        )
        yield name


def _chunks(size: int) -> Iterator[bytes]:
    for start in range(0, size, CHUNK_BYTES):
        yield b"x" * min(CHUNK_BYTES, size - start)


@pytest.mark.slow
@pytest.mark.differs("body-at-limit")
@pytest.mark.parametrize("is_chunked", [False, True], ids=["content-length", "chunked"])
def test_body_of_maximum_size(server: Server, lengths: str, is_chunked: bool) -> None:
    connection = http.client.HTTPConnection(
        urlsplit(server.ingress.url).netloc, timeout=DEADLINE_SECONDS
    )
    headers = {"content-type": "text/plain"}
    if not is_chunked:
        headers["content-length"] = str(BODY_BYTES_MAX)
    try:
        connection.request("POST", f"/{lengths}/input_length", _chunks(BODY_BYTES_MAX), headers)
        response = connection.getresponse()
        assert response.status == 200
        assert json.loads(response.read()) == BODY_BYTES_MAX
    finally:
        connection.close()


@pytest.mark.slow
def test_chunked_body_over_limit_is_rejected(server: Server, lengths: str) -> None:
    connection = http.client.HTTPConnection(
        urlsplit(server.ingress.url).netloc, timeout=DEADLINE_SECONDS
    )
    try:
        # The server may respond and close the connection before it has received the whole body.
        with suppress(ConnectionError):
            body = _chunks(BODY_BYTES_MAX + 1)
            connection.request(
                "POST", f"/{lengths}/input_length", body, {"content-type": "text/plain"}
            )
        response = connection.getresponse()
        assert response.status == 413
        assert json.loads(response.read())["source"] == "ingress"
    finally:
        connection.close()
    assert server.ingress.call(lengths, "input_length", b"x").json() == 1


def test_cors_preflight(server: Server) -> None:
    headers = {
        "origin": "https://ui.example",
        "access-control-request-method": "POST",
        "access-control-request-headers": "content-type, x-custom",
    }
    response = server.ingress.request("OPTIONS", "/any/path", None, headers)

    assert response.status == 200
    assert response.headers["access-control-allow-origin"] == "https://ui.example"
    assert "POST" in response.headers["access-control-allow-methods"]
    assert "x-custom" in response.headers["access-control-allow-headers"]


def test_lookup_of_idempotency_key(server: Server, echo: str) -> None:
    key = unique_name("lookup")
    sent = server.ingress.request(
        "POST", f"/{echo}/echo/send", b"1", {**JSON, "idempotency-key": key}
    )
    target = {
        "target": "idempotentInvocation",
        "service": echo,
        "handler": "echo",
        "idempotencyKey": key,
    }
    found = server.ingress.send_json("POST", "/restate/lookup", target)
    attached = server.ingress.send_json("POST", "/restate/attach", target)

    assert found.json() == {"invocationId": sent.invocation_id}
    assert attached.invocation_id == sent.invocation_id
    assert attached.status == 200


def test_malformed_lookup_is_rejected(server: Server) -> None:
    response = server.ingress.request("POST", "/restate/lookup", b"{", JSON)

    assert response.status in (400, 500)
    assert response.json()["message"]
