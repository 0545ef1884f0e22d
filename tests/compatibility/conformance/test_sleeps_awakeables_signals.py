"""Sleeps, awakeables and signals, in running and in suspended invocations."""

import time

import pytest
from tests.compatibility.conformance.services_client import ServicesClient, unique_name

SERVICES = pytest.mark.parametrize("service", ["Waiting", "Suspending"])


@SERVICES
@pytest.mark.parametrize("ms", [0, 1, 300])
def test_sleep_lasts_at_least_its_duration(client: ServicesClient, service: str, ms: int) -> None:
    key, started = unique_name("sleep"), time.monotonic()

    assert client.call_json(f"{service}/sleep", {"key": key, "ms": ms}) == "slept"
    assert time.monotonic() - started >= ms / 1000


def test_long_sleep_suspends_invocation(client: ServicesClient) -> None:
    key = unique_name("suspended")

    assert client.call_json("Suspending/sleep", {"key": key, "ms": 2000}) == "slept"
    assert client.ledger.count(key) == 2


def test_short_sleep_keeps_stream_open(client: ServicesClient) -> None:
    key = unique_name("sleep")

    assert client.call_json("Waiting/sleep", {"key": key, "ms": 100}) == "slept"
    # In request-response mode an attempt ends whenever it has to wait.
    assert client.ledger.count(key) == (1 if client.variant.is_bidirectional else 2)


@SERVICES
@pytest.mark.parametrize("value", ["text", None, 0, {"a": [1, 2]}])
def test_resolving_awakeable_over_http(client: ServicesClient, service: str, value: object) -> None:
    key = unique_name("awakeable")
    invocation = client.send(f"{service}/awakeable", key)
    awakeable = client.wait_for_entry(key)
    assert awakeable.startswith("sign_1")

    response = client.ingress.resolve(awakeable, value)

    assert (response.status, response.body) == (202, b"")
    assert client.wait_for_result(invocation) == {"value": value}


@SERVICES
def test_rejecting_awakeable_over_http(client: ServicesClient, service: str) -> None:
    key = unique_name("awakeable")
    invocation = client.send(f"{service}/awakeable", key)

    response = client.ingress.reject(client.wait_for_entry(key), "rejected")

    assert (response.status, response.body) == (202, b"")
    assert client.wait_for_result(invocation) == {"code": 500, "message": "rejected"}


@SERVICES
def test_resolving_awakeable_from_handler(client: ServicesClient, service: str) -> None:
    key = unique_name("resolved")
    invocation = client.send(f"{service}/awakeable", key)

    client.call_json("Waiting/resolve", {"id": client.wait_for_entry(key), "value": [1]})

    assert client.wait_for_result(invocation) == {"value": [1]}


@SERVICES
def test_rejecting_awakeable_from_handler(client: ServicesClient, service: str) -> None:
    key = unique_name("rejected")
    invocation = client.send(f"{service}/awakeable", key)

    client.call_json("Waiting/reject", {"id": client.wait_for_entry(key), "reason": "no"})

    assert client.wait_for_result(invocation) == {"code": 500, "message": "no"}


def test_awakeable_keeps_first_result(client: ServicesClient) -> None:
    key = unique_name("twice")
    invocation = client.send("Suspending/awakeable", key)
    awakeable = client.wait_for_entry(key)

    assert client.ingress.resolve(awakeable, "first").status == 202
    assert client.ingress.resolve(awakeable, "second").status == 202
    assert client.ingress.reject(awakeable, "third").status == 202

    assert client.wait_for_result(invocation) == {"value": "first"}


@SERVICES
def test_awakeables_resolved_in_reverse_order(client: ServicesClient, service: str) -> None:
    key = unique_name("two")
    invocation = client.send(f"{service}/two_awakeables", key)
    first, second = client.wait_for_entry(key).split()

    client.ingress.resolve(second, "b")
    client.ingress.resolve(first, "a")

    assert client.wait_for_result(invocation) == ["a", "b"]


@SERVICES
def test_race_returns_first_result(client: ServicesClient, service: str) -> None:
    timed_out, resolved = unique_name("race"), unique_name("race")

    assert client.call_json(f"{service}/race", {"key": timed_out, "ms": 150}) == "timeout"
    invocation = client.send(f"{service}/race", {"key": resolved, "ms": 60_000})
    client.ingress.resolve(client.wait_for_entry(resolved), "in time")
    assert client.wait_for_result(invocation) == "in time"


@SERVICES
def test_named_signals_are_received_in_order(client: ServicesClient, service: str) -> None:
    key = unique_name("signal")
    invocation = client.send(f"{service}/signal", {"key": key, "name": "go", "times": 3})
    assert client.wait_for_entry(key) == invocation

    target = {"id": invocation, "name": "go"}
    client.call_json("Waiting/resolve_signal", {**target, "value": "one"})
    client.call_json("Waiting/reject_signal", {**target, "reason": "two"})
    client.call_json(
        "Waiting/resolve_signal", {"id": invocation, "name": "other", "value": "ignored"}
    )
    client.call_json("Waiting/resolve_signal", {**target, "value": {"three": 3}})

    assert client.wait_for_result(invocation) == ["one", "500 two", {"three": 3}]
