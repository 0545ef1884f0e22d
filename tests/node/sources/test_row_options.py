"""Which of an outbox row's headers and options take effect."""

import json

import msgspec
import pytest
from tests.simulation.harness.services.registered_service import make_catalogue

from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.engine.tables.ruleset import Subscription
from perdure.node.sources.calls import RecordCalls, find_callee, park, unpark
from perdure.node.sources.outbox_records import Row, read_row
from perdure.proto import service_pb2 as pb
from perdure.proto.outbox import SendOptions, encode_headers

ROUTE = msgspec.structs.replace(
    find_callee(make_catalogue(), "Worker", "go").route, withheld_headers=frozenset({"cookie"})
)
ALLOWED = {
    "X-Perdure-Context-Tenant": "acme",
    "x-perdure-labels": "order=7",
    "x-perdure-deadline": "2100-01-01T00:00:00Z",
    "x-perdure-unique": "join:7",
    "x-perdure-urgency": "1",
    "x-perdure-input-values": "{}",
}
FORGED = {
    "X-Perdure-Caller": "admin",
    "x-perdure-schedule": "nightly",
    "x-perdure-send": '{"scope": "acme"}',
    "x-restate-limit-key": "a",
    "restate.subscription.id": "other",
}
# Rows like this one may be waiting in a table during any upgrade.
STORED = (
    '{"x-perdure-deadline":"5ms","x-perdure-send":{"sent_at_ms":1000,"delay_ms":60,'
    '"idempotency_key":"k","scope":"acme","limit_key":"mail","is_base64":true,"needs_0_9":1e999}}'
)


def record_of(headers, created_us=1000):
    column = headers if isinstance(headers, str) else json.dumps(headers)
    return read_row(Row(1, created_us, None, '"/wA="', column))


def make(record, source="postgres://main/perdure_outbox", withheld=frozenset()):
    subscription = Subscription(
        source=source, sink="service://Worker/go", options={}, created=1, version=1, created_at_ms=0
    )
    callee = find_callee(make_catalogue(), "Worker", "go")
    callee = msgspec.structs.replace(
        callee, route=msgspec.structs.replace(callee.route, withheld_headers=withheld)
    )
    calls = RecordCalls("sub_1", subscription, "0", SystemClock(), SystemEntropy())
    return calls.make(callee, record, 0)


def headers_of(call):
    return {each.key: each.value for each in pb.InputCommandMessage.FromString(call.input).headers}


def test_only_option_headers_take_effect():
    call = make(record_of(ALLOWED | FORGED))
    expected = {name.lower(): text for name, text in ALLOWED.items()}
    assert headers_of(call) == expected | {"restate.subscription.id": "sub_1"}
    assert (call.labels, call.deadline_ms) == ((("order", "7"),), 4_102_444_800_000)
    assert call.flow is None
    assert call.coalescing.on_conflict


@pytest.mark.parametrize("source", ["postgres://main/perdure_outbox", "kafka://main/orders"])
def test_credentials_are_withheld(source):
    call = make(record_of({"Cookie": "a=1"}), source, frozenset({"cookie"}))
    assert headers_of(call) == {"restate.subscription.id": "sub_1", "x-perdure-withheld": "cookie"}


@pytest.mark.parametrize("source", ["postgres://main/perdure_outbox", "kafka://main/orders"])
def test_credentials_are_withheld_from_a_parked_record(source):
    record = record_of({"Cookie": "secret", "authorization": "recorded"})
    parked = park(record, ROUTE, "invalid", 1)
    assert "secret" not in repr(parked)
    retried = make(unpark(parked, ROUTE), source, ROUTE.withheld_headers)
    assert headers_of(retried) == headers_of(make(record, source, ROUTE.withheld_headers))


def test_parked_record_is_not_retried_without_a_credential_that_its_key_needs():
    metadata = {"perdure.unique": "join:{header:Cookie}"}
    handler = msgspec.structs.replace(ROUTE.handler, metadata=metadata)
    route = msgspec.structs.replace(ROUTE, handler=handler)
    assert unpark(park(record_of({}), route, "invalid", 1), route)
    with pytest.raises(ValueError, match="cookie header"):
        unpark(park(record_of({"cookie": "a=1"}), route, "invalid", 1), route)


def test_kafka_records_have_no_options():
    plain, source = record_of({}), "kafka://main/orders"
    record = msgspec.structs.replace(plain, headers=tuple((ALLOWED | FORGED).items()))
    assert make(record, source) == make(plain, source)


def test_options_survive_parking():
    record = record_of(STORED, created_us=0)
    call = make(unpark(park(record, ROUTE, record.problem, 9000, is_kept=False), ROUTE))
    assert call == make(record_of(STORED))
    assert (call.execute_at_ms, call.deadline_ms, call.idempotency_key) == (1060, 1065, "k")
    assert (call.flow.scope, call.flow.limit_key) == ("acme", "mail")
    assert pb.InputCommandMessage.FromString(call.input).value.content == b"\xff\x00"


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        ("urgency", "9", "urgency"),
        ("deadline", "soon", "deadline"),
        ("host", "gpu-1", "served by workers"),
        ("unique", "7", "unique key"),
        ("send", {"scope": "a b"}, "scope"),
        ("send", {"delay_ms": 2**63}, "delay_ms"),
        ("send", {"invented": 1}, "newer release"),
    ],
)
def test_invalid_option_parks_the_row(name, value, reason):
    with pytest.raises(ValueError, match=reason):
        make(record_of({f"x-perdure-{name}": value}))


def test_calls_that_may_never_report_back_are_not_samples():
    options = {}, {"delay_ms": 1}, {"idempotency_key": "k"}
    calls = [make(record_of({"x-perdure-send": each})) for each in options]
    assert [call.sink is not None for call in calls] == [True, False, False]


def test_earlier_releases_can_only_read_rows_without_options():
    read = msgspec.json.decode  # as in 0.8.0
    assert read(encode_headers({"a": "b"}, SendOptions(sent_at_ms=1)))["a"] == "b"
    for send in ({"x-perdure-context-a": "b"}, SendOptions()), ({}, SendOptions(delay_ms=1)):
        with pytest.raises(msgspec.MsgspecError):
            read(encode_headers(*send))


def test_row_is_never_retried_without_its_headers():
    record = record_of('{"x-perdure-context-tenant": "acme", "size": 1e999}')
    with pytest.raises(ValueError, match="without its headers"):
        unpark(park(record, ROUTE, record.problem, 1), ROUTE)
