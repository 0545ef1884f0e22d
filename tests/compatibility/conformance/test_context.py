"""Functions and options of the SDKs' context that the other modules leave out."""

import pytest
from tests.compatibility.conformance.http_client import CallOptions
from tests.compatibility.conformance.services import PYTHON_AND_TYPESCRIPT
from tests.compatibility.conformance.services_client import ServicesClient, unique_name
from tests.support.polling import wait_for

pytestmark = PYTHON_AND_TYPESCRIPT


@pytest.mark.parametrize(
    ("handler", "body", "expected"),
    [
        ("clock", None, True),
        ("attach_failed", {"code": 418, "message": "no"}, {"code": 418, "message": "no"}),
        ("empty_results", None, [None, None, None]),
        ("bytes", 100_000, [100_000, 255]),
        ("resolve_twice", None, "first"),
        ("reject_with_code", None, {"code": 418, "message": "no"}),
        ("signal_self", ["a", "b", "a"], ["a", "b", "a"]),
    ],
)
def test_context(client: ServicesClient, handler: str, body: object, expected: object) -> None:
    assert client.call_json(f"Context/{handler}", body) == expected


@pytest.mark.parametrize(
    ("handler", "expected"),
    [
        ("typed_calls", ["hello you", 2, 2]),
        ("typed_sends", [True, 2]),
        ("cancel_call", 409),
        ("cancel_send", 409),
        ("limited_duration", [500, True]),
        ("outlast_abort", 2),
    ],
)
def test_context_with_key(client: ServicesClient, handler: str, expected: object) -> None:
    assert client.call_json(f"Context/{handler}", unique_name("context")) == expected


def test_error_chooses_time_of_retry(client: ServicesClient) -> None:
    key = unique_name("retry-after")
    client.call_json("Context/retry_after", key)
    first, second = map(int, client.ledger.entries(key))
    assert second - first >= 300


def test_request(client: ServicesClient) -> None:
    options = CallOptions(headers={"x-custom": "yes"})
    response = client.ingress.call(client.service_name("Context"), "request", "body", options)
    assert response.json() == [response.invocation_id, '"body"', "yes", "body"]


def test_cancelled_handler_cleans_up_with_steps(client: ServicesClient) -> None:
    key = unique_name("clean-up")
    sent = client.send("Context/clean_up", key)
    client.wait_for_entry(key)
    assert client.admin.cancel(sent).status == 202
    assert client.ingress.attach(sent).status == 409
    wait_for(lambda: client.ledger.count(f"{key} cleaned up") == 1, what="the step has run")
