"""Payloads, headers, errors, retries and visibility of simple handlers."""

import pytest
from tests.compatibility.conformance.http_client import CallOptions
from tests.compatibility.conformance.services import (
    OLDER_PROTOCOL_VARIANTS,
    SDK_VARIANTS,
    variant_params,
)
from tests.compatibility.conformance.services_client import ServicesClient, unique_name

MIB = 1024 * 1024


def test_json_payloads(client: ServicesClient) -> None:
    response = client.call("Basics/greet", "you")

    assert response.status == 200
    assert response.json() == "hello you"
    assert response.headers["content-type"] == "application/json"
    assert response.invocation_id.startswith("inv_1")


def test_handler_without_output_returns_empty_body(client: ServicesClient) -> None:
    response = client.call("Basics/no_output")

    assert (response.status, response.body) == (200, b"")
    assert "content-type" not in response.headers
    assert response.invocation_id in client.ledger.entries("no_output")


@pytest.mark.parametrize("body", [b"\x00", b"\xff\xfe not utf-8 \x00", bytes(range(256)) * 64])
def test_binary_payloads(client: ServicesClient, body: bytes) -> None:
    response = client.call("Basics/echo", body)

    assert (response.status, response.body) == (200, body)


def test_empty_body(client: ServicesClient) -> None:
    response = client.call("Basics/echo")

    assert (response.status, response.body) == (200, b"")


@pytest.mark.slow
@pytest.mark.parametrize("size", [MIB, 10 * MIB], ids=["1 MiB", "10 MiB"])
def test_large_payloads(client: ServicesClient, size: int) -> None:
    body = bytes(range(251)) * (size // 251 + 1)
    response = client.call("Basics/echo", body[:size])

    assert response.status == 200
    assert response.body == body[:size]


def test_handler_receives_request_headers(client: ServicesClient) -> None:
    options = CallOptions(headers={"X-Custom": "a value", "Authorization": "Bearer x"})
    response = client.ingress.call(client.service_name("Basics"), "headers", None, options)

    headers = response.json()
    assert headers["x-custom"] == "a value"
    if client.variant.language == "perdure":  # It can report that a header wasn't recorded.
        assert (headers["x-perdure-withheld"], "authorization" in headers) == (
            "authorization",
            False,
        )
    else:
        assert headers["authorization"] == "Bearer x"
    assert headers["x-restate-ingress-path"] == f"/{client.service_name('Basics')}/headers"
    assert "host" not in headers
    assert "connection" not in headers


@pytest.mark.differs("lenient-headers")
def test_handler_receives_headers_beyond_ascii(client: ServicesClient) -> None:
    city = "São Paulo, 東京, €"
    options = CallOptions(headers={"cf-ipcity": city.encode().decode("latin-1")})
    response = client.ingress.call(client.service_name("Basics"), "headers", None, options)

    assert response.json()["cf-ipcity"] == city


@pytest.mark.parametrize(("code", "status"), [(418, 418), (200, 200), (409, 409), (1000, 500)])
def test_terminal_error_code_and_message(client: ServicesClient, code: int, status: int) -> None:
    response = client.call("Failing/terminal_error", {"code": code, "message": "out of stock"})

    assert response.status == status
    assert response.headers["x-restate-error-source"] == "invocation"
    body = response.json()
    assert (body["code"], body["message"], body["source"]) == (code, "out of stock", "invocation")
    assert "metadata" not in body


# Errors can have metadata since protocol version 6.
WITH_METADATA = [
    variant for variant in (*SDK_VARIANTS, *OLDER_PROTOCOL_VARIANTS) if variant.version_max >= 6
]


@pytest.mark.parametrize("variant", variant_params(*WITH_METADATA), indirect=True, scope="session")
def test_terminal_error_metadata(client: ServicesClient) -> None:
    failure = {"code": 422, "message": "refused", "metadata": {"field": "name", "reason": "empty"}}
    response = client.call("Failing/terminal_error", failure)

    assert response.status == 422
    assert response.json()["metadata"] == {"field": "name", "reason": "empty"}


def test_other_errors_are_retried(client: ServicesClient) -> None:
    key = unique_name("first_attempts")

    assert client.call_json("Failing/first_attempts", {"key": key, "times": 3}) == 4
    assert client.ledger.count(key) == 4


def test_invocation_is_killed_after_last_retry(client: ServicesClient) -> None:
    key = unique_name("kill")
    response = client.call("Failing/kill_after_retries", key)

    assert response.status == 500
    assert response.headers["x-restate-error-source"] == "invocation"
    assert "not fixed yet" in response.json()["message"]
    assert client.ledger.count(key) == 3


def test_invocation_is_paused_after_last_retry(client: ServicesClient) -> None:
    key, other_key = unique_name("pause"), unique_name("other")
    invocation = client.send("Failing/pause_after_retries", key)
    client.wait_for_entry(key, 2)
    # Another invocation is retried ten times. The paused one has no further attempt meanwhile.
    client.call_json("Failing/first_attempts", {"key": other_key, "times": 10})
    assert client.ledger.count(key) == 3
    assert client.ingress.output(invocation).status == 470

    client.ledger.add(f"{key} fixed")
    assert client.admin.resume(invocation).status == 200

    assert client.wait_for_result(invocation) == 4


def test_private_handlers_are_callable_from_handlers_only(client: ServicesClient) -> None:
    for service, handler in (("Basics", "private"), ("Hidden", "greet")):
        response = client.ingress.call(client.service_name(service), handler, "x")
        assert response.status == 400
        assert response.headers["x-restate-error-source"] == "ingress"

    assert client.call_json("Basics/call_private", "x") == "private x"
