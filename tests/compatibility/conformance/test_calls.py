"""Calls, sends, idempotency keys and attaching, from handlers and over HTTP."""

import time

import pytest
from tests.compatibility.conformance.http_client import MISSING_INVOCATION
from tests.compatibility.conformance.services_client import ServicesClient, unique_name
from tests.support.polling import wait_for


def test_call_returns_result(client: ServicesClient) -> None:
    key = unique_name("object")

    assert client.call_json("Calls/call_service", "you") == "hello you"
    assert client.call_json("Calls/call_object", {"key": key, "amount": 4}) == 4
    assert client.call_json("Store/total", key=key) == 4


def test_call_raises_terminal_error_of_callee(client: ServicesClient) -> None:
    failure = {"code": 451, "message": "not available"}

    assert client.call_json("Calls/call_failing", failure) == failure


def test_parallel_calls(client: ServicesClient) -> None:
    assert client.call_json("Calls/fan_out", {"key": unique_name("fan"), "count": 25}) == 25


def test_callee_receives_only_headers_of_call(client: ServicesClient) -> None:
    headers = client.call_json("Calls/call_with_headers", {"x-custom": "1", "another": "two words"})

    assert isinstance(headers, dict)
    assert headers["x-custom"] == "1"
    assert headers["another"] == "two words"
    assert "x-restate-ingress-path" not in headers


def test_calls_with_same_idempotency_key_run_once(client: ServicesClient) -> None:
    key = unique_name("idempotent")
    results = client.call_json("Calls/call_twice", {"key": key, "idempotency_key": key})

    assert results == ["first", "first"]
    assert client.ledger.count(key) == 1


def test_send_from_handler_returns_invocation_id(client: ServicesClient) -> None:
    key = unique_name("sent")
    invocation = client.call_json("Calls/send", {"key": key, "amount": 3, "delay_ms": 0})

    assert isinstance(invocation, str)
    assert client.wait_for_result(invocation) == 3


def test_delayed_send_from_handler(client: ServicesClient) -> None:
    key, started = unique_name("delayed"), time.monotonic()
    invocation = client.call_json("Calls/send", {"key": key, "amount": 3, "delay_ms": 400})
    assert isinstance(invocation, str)
    assert client.call_json("Store/total", key=key) == 0 or time.monotonic() - started >= 0.4

    assert client.wait_for_result(invocation) == 3
    assert time.monotonic() - started >= 0.4


def test_delayed_send_over_http(client: ServicesClient) -> None:
    key, started = unique_name("delayed"), time.monotonic()
    invocation = client.send("Store/add", 1, key, delay="PT0.3S")
    assert client.call_json("Store/total", key=key) == 0 or time.monotonic() - started >= 0.3

    assert client.wait_for_result(invocation) == 1
    assert time.monotonic() - started >= 0.3


def test_attach_from_handler(client: ServicesClient) -> None:
    key = unique_name("attach")
    running = client.send("Suspending/awakeable", key)
    attached = client.send("Calls/attach", running)
    client.ingress.resolve(client.wait_for_entry(key), "late")

    assert client.wait_for_result(attached) == {"value": {"value": "late"}}
    assert client.call_json("Calls/attach", running) == {"value": {"value": "late"}}


def test_attach_from_handler_to_missing_invocation(client: ServicesClient) -> None:
    assert client.call_json("Calls/attach", MISSING_INVOCATION) == {"code": 404}


def test_attach_and_output_over_http(client: ServicesClient) -> None:
    key = unique_name("output")
    invocation = client.send("Suspending/awakeable", key)
    awakeable = client.wait_for_entry(key)
    assert client.ingress.output(invocation).status == 470
    client.ingress.resolve(awakeable, 1)

    attached = client.ingress.attach(invocation)
    output = client.ingress.output(invocation)

    assert attached.json() == output.json() == {"value": 1}
    assert output.invocation_id == invocation
    assert "idempotency-expires" in output.headers


def test_attach_returns_terminal_error(client: ServicesClient) -> None:
    invocation = client.send("Failing/terminal_error", {"code": 418, "message": "teapot"})
    response = client.ingress.attach(invocation)

    assert response.status == 418
    assert response.headers["x-restate-error-source"] == "invocation"


@pytest.mark.parametrize("status", ["running", "suspended", "completed"])
def test_repeated_idempotency_key_returns_first_result(client: ServicesClient, status: str) -> None:
    key = unique_name("duplicate")
    service = "Waiting" if status == "running" else "Suspending"
    first = client.send(f"{service}/awakeable", key, idempotency_key=key)
    awakeable = client.wait_for_entry(key)
    if status == "completed":
        client.ingress.resolve(awakeable, "done")
        client.wait_for_result(first)

    duplicate = client.send(f"{service}/awakeable", "another body", idempotency_key=key)
    client.ingress.resolve(awakeable, "done")
    response = client.call(f"{service}/awakeable", key, idempotency_key=key)

    assert duplicate == response.invocation_id == first
    assert response.json() == {"value": "done"}
    assert client.ledger.count("another body") == 0
    assert set(client.ledger.entries(key)) == {awakeable}


def test_repeated_idempotency_key_of_scheduled_invocation(client: ServicesClient) -> None:
    key = unique_name("scheduled")
    first = client.send("Store/add", 1, key, idempotency_key=key, delay="PT0.3S")
    second = client.send("Store/add", 10, key, idempotency_key=key)

    assert second == first
    assert client.wait_for_result(first) == 1


def test_repeated_idempotency_key_of_inboxed_invocation(client: ServicesClient) -> None:
    key, ledger_key = unique_name("inboxed"), unique_name("holder")
    client.send("Queue/hold", ledger_key, key)
    awakeable = client.wait_for_entry(ledger_key)
    first = client.send("Queue/process", "a", key, idempotency_key=key)
    second = client.send("Queue/process", "b", key, idempotency_key=key)
    client.ingress.resolve(awakeable, "done")

    assert second == first
    assert client.wait_for_result(first) == 1
    entries = client.ledger.entries(f"queue {key}")
    assert set(entries) == {"start a", "end a"}
    assert entries.count("end a") == 1


def test_attach_by_idempotency_key(client: ServicesClient) -> None:
    key = unique_name("attach")
    first = client.send("Steps/once", {"key": key, "value": "v"}, idempotency_key=key)
    path = f"/restate/invocation/{client.service_name('Steps')}/once/{key}/attach"

    response = client.ingress.get(path)

    assert response.json() == "v"
    assert response.invocation_id == first


def test_send_returns_before_invocation_completes(client: ServicesClient) -> None:
    key = unique_name("send")
    invocation = client.send("Store/add", 2, key)

    wait_for(
        lambda: client.call_json("Store/total", key=key) == 2, what="the sent invocation has run"
    )
    assert client.wait_for_result(invocation) == 2
