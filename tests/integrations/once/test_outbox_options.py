"""A send through an outbox has the same effect as one through the ingress."""

import asyncio
import os
from datetime import timedelta

import httpx
import pytest
import sqlalchemy as sa
from opentelemetry import trace
from tests.integrations.once import outbox_app as app
from tests.integrations.once.outbox_app import OutboxSignup, OutboxStock, confirm, received
from tests.sdk import connected_processes as processes
from tests.support import renamed_arguments as renamed
from tests.support.polling import wait_for

from perdure import (
    AesGcmCodec,
    App,
    Embedded,
    Outbox,
    Service,
    SyncClient,
    TerminalError,
    create_outbox_table,
    outbox_table,
)

outbox = Outbox()
MACHINES = """
import os
from perdure import Service

machines = Service("OutboxMachines")

@machines.handler
async def where() -> str:
    return os.environ["PERDURE_HOSTNAME"]
"""


@Service("OutboxMachines", elsewhere=True).handler
async def where() -> str: ...


@pytest.fixture
def db(durable):
    durable.serve(*app.SERVICES)
    received.clear()
    with sa.create_engine("sqlite://", poolclass=sa.NullPool).connect() as db:
        outbox_table(sa.MetaData()).create(db)
        yield db


@pytest.mark.parametrize("codec", [None, AesGcmCodec({"key": os.urandom(32)})])
def test_every_kind_of_handler_and_input(durable, db, codec):
    durable.serve(App(*app.SERVICES, codec=codec))
    send = Outbox(codec=codec).send
    send(db, app.ping)
    send(db, app.attach, b"\xff\x00")
    send(db, OutboxStock("green/tea").reserve, 2, db="main")
    for line in "ab":
        send(db, OutboxSignup("ada").run)
        send(db, app.digest, [line])
        send(db, app.sync, "acme")
    stored = db.exec_driver_sql("select input from perdure_outbox").all()
    assert ("main" in str(stored)) == (codec is None)
    db.commit()
    assert len([*durable.client.list(labels={"account": "acme"})]) == 1
    expected = ["ping", b"\xff\x00", ("green/tea", 2, "main"), "ada", ["a", "b"], "acme"]
    assert sorted(received, key=repr) == sorted(expected, key=repr)


def test_delay_and_deadline_count_from_the_send(durable, db):
    durable.advance(days=9)
    sent_at = durable.now
    outbox.using(delay=timedelta(days=2), deadline=timedelta(days=1)).send(db, confirm, 1)
    durable.advance(days=1)
    db.commit()
    durable.advance(hours=23)
    [listed] = durable.client.list()
    assert (received, (listed.deadline - sent_at).days) == ([], 3)
    durable.advance(hours=2)
    assert received == [1]


@pytest.mark.parametrize("scope", [None, "acme"])
@pytest.mark.parametrize("key", ["idempotency_key", "unique"])
def test_keys_are_shared_with_the_ingress(durable, db, key, scope):
    options = {key: "order-1", "scope": scope, "delay": 3600}
    for order in 1, 2:
        outbox.using(**options).send(db, confirm, order)
    db.commit()
    durable.client.using(**options).send(confirm, 3)
    durable.advance(hours=2)
    assert received == [1]


def test_idempotency_key_is_stored_exactly_as_given(durable, db):
    for order, key in enumerate(["k", " k ", " k "]):
        outbox.using(idempotency_key=key).send(db, confirm, order)
    db.commit()
    durable.advance()
    assert sorted(received) == [0, 1]


@pytest.mark.parametrize(("scope", "expected"), [(None, [1, 2]), ("acme", [1])])
def test_idempotency_key_with_different_unique_keys(durable, db, scope, expected):
    for order in 1, 2:
        outbox.using(idempotency_key="k", unique=str(order), scope=scope).send(db, confirm, order)
    db.commit()
    durable.advance()
    assert sorted(received) == expected


def test_limit_key_and_priority(durable, db):
    durable.set_limit("acme/mail", rate="1/1h")
    for urgency in 3, 7, 0:
        headers = {"X-Perdure-Urgency": str(urgency)}
        outbox.using(scope="acme", limit_key="mail", headers=headers).send(db, confirm, urgency)
    db.commit()
    durable.advance(minutes=90)
    assert received == [3, 0]


def test_context_and_trace_are_those_of_the_send(durable, db):
    call = outbox.using(headers={"x-shop": "tea"}, labels={"order": 7})
    span = trace.NonRecordingSpan(trace.SpanContext(0xABC, 1, is_remote=False))
    with app.as_tenant("acme"):
        with trace.use_span(span):
            call.send(db, app.introduce)
        app.tenant.set("other")
        db.commit()
        [seen] = [each.result() for each in durable.client.list(labels={"order": 7})]
    assert (seen["tenant"], seen["x-shop"]) == ("acme", "tea")
    assert f"{0xABC:032x}" in seen["traceparent"]


def test_invalid_sends_raise_inside_the_transaction(db):
    for message, options, *call in [
        ("private", {}, app.purge),
        ("scope", {"scope": "a b"}, app.ping),
        ("needs a scope", {"limit_key": "a"}, app.ping),
        ("idempotency key", {"idempotency_key": "k" * 100_000}, app.ping),
        ("delay", {"delay": timedelta(days=99_999)}, app.ping),
        ("deadline", {"deadline": timedelta(days=99_999)}, app.ping),
        ("urgency", {"headers": {"x-perdure-urgency": "9"}}, app.ping),
        ("reserved", {"headers": {"X-Perdure-Caller": "admin"}}, app.ping),
        ("batches", {"delay": 1}, app.digest, ["a"]),
        ("unique", {"unique": "a"}, app.digest, ["a"]),
        ("size", {}, app.digest, ["a" * 2**20]),
        ("unique", {"unique": "a"}, OutboxSignup("ada").run),
        ("unique", {}, app.sync, None),
        ("label", {}, app.sync, "a" * 10_000),
        ("key", {}, OutboxStock("\0").reserve, 1),
    ]:
        with pytest.raises(ValueError, match=message):
            outbox.using(**options).send(db, *call)
    with pytest.raises(TerminalError, match="whole batch"):
        outbox.send(db, app.digest, [None])
    assert db.exec_driver_sql("select * from perdure_outbox").all() == []


def test_undeliverable_call_fails_the_test(durable, db):
    durable.serve(OutboxStock)
    outbox.send(db, confirm, 1)
    db.commit()
    with pytest.raises(RuntimeError, match="OutboxMail/confirm"):
        durable.advance()


def test_async_fixture_delivers(durable_async, db):
    outbox.send(db, confirm, 1)
    db.commit()
    asyncio.run(durable_async.advance())
    assert received == [1]


@pytest.mark.long
def test_server_reads_past_delayed_and_duplicate_sends(servers):
    server, table = servers["postgres"], "read_by_server"
    create_outbox_table(db := server.admin, table=table)
    properties = {"host": server.address, "user": "test", "dbname": "postgres"}
    subscription = {
        "source": f"postgres://main/{table}",
        "sink": "service://*/*",
        "options": {"perdure.pending.max": "1"},
    }
    engine = Embedded(None, App(app.mail), ingress="127.0.0.1:0", admin="127.0.0.1:0")
    with app.as_tenant("acme"), engine:
        with db.transaction():
            for options in (
                {"delay": 3600},
                {"delay": 3600, "idempotency_key": "a"},
                {"idempotency_key": "a"},
                {"scope": "acme", "labels": {"is": "last"}},
            ):
                Outbox(table=table).using(**options).send(db, app.introduce)
            app.tenant.set("globex")
            Outbox(table=table).using(idempotency_key="a").send(db, app.introduce)
        with httpx.Client(base_url=engine.admin_url, trust_env=False, timeout=60) as admin:
            admin.put("/perdure/databases/main", json={"properties": properties}).raise_for_status()
            admin.post("/subscriptions", json=subscription).raise_for_status()
        with SyncClient(engine.ingress_url, admin_url=engine.admin_url) as client:
            [last] = wait_for(lambda: [*client.list(labels={"is": "last"})])
            assert last.result()["tenant"] == "acme"
            wait_for(lambda: len([*client.list(status="scheduled")]) == 2)
            wait_for(lambda: len([*client.list(handler=app.introduce)]) == 4)
            assert client.lookup(app.introduce, idempotency_key="a").result()["tenant"] == "globex"
    server.query(f"drop table {table}")


@pytest.mark.long
def test_row_waits_for_its_host(servers, tmp_path):
    server, table = servers["postgres"], "sent_to_hosts"
    create_outbox_table(db := server.admin, table=table)
    with db.transaction():
        for host in "two", "one":
            Outbox(table=table).using(host=host, labels={"for": host}).send(db, where)
    (program := tmp_path / "machines.py").write_text(MACHINES)
    properties = {"host": server.address, "user": "test", "dbname": "postgres"}
    subscription = {"source": f"postgres://main/{table}", "sink": "service://*/*"}
    with (
        processes.server(tmp_path / "data") as node,
        SyncClient(node.ingress_url, admin_url=node.admin_url) as client,
        processes.worker_on_host(program, node, "one"),
    ):
        node.admin("PUT", "perdure/databases/main", {"properties": properties})
        node.admin("POST", "subscriptions", subscription)
        [prompt] = wait_for(lambda: [*client.list(labels={"for": "one"})])
        [late] = wait_for(lambda: [*client.list(labels={"for": "two"})])
        assert prompt.result() == "one"
        with processes.worker_on_host(program, node, "two"):
            assert late.result() == "two"
    server.query(f"drop table {table}")


def test_renamed_argument_is_not_dropped(durable, db):
    durable.serve(renamed.SavingsAccount)
    outbox.send(db, renamed.OldAccount("a").close, 90, dry_run=True)
    db.commit()
    durable.advance()
    (run,) = durable.client.list()
    with pytest.raises(TerminalError, match=renamed.RENAME):
        run.result()
