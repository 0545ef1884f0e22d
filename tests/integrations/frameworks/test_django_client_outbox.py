"""The clients of ``perdure.django`` with a server, a payload codec and a PostgreSQL outbox."""

import asyncio
import os
from contextlib import suppress
from datetime import timedelta
from unittest import mock

import pytest
from django.conf import settings
from django.db import connection, connections, transaction
from django.db.transaction import TransactionManagementError
from django.test import override_settings
from django.utils import timezone
from tests.integrations.frameworks import django_app
from tests.integrations.frameworks.django_app import add
from tests.integrations.frameworks.django_handlers import Log, Review, collect, echo, shop
from tests.integrations.postgres.database import Database
from tests.support.polling import wait_for

from perdure import (
    AesGcmCodec,
    App,
    Cancelled,
    Embedded,
    Service,
    TerminalError,
    Unique,
    create_outbox_table,
    step,
)
from perdure.django import aclient, client, task_options
from perdure.django.execution import DjangoTask
from perdure.django.message_outbox import HANDLER, DjangoMessage, find_delay, has_rows
from perdure.django.messages import lane_of, parse_change
from perdure.django.outbox import TABLE, properties_of
from perdure.django.outbox_subscription import Outbox, subscribe
from perdure.django.outbox_watch import OutboxWatch
from perdure.django.tasks_api import TaskResultDoesNotExist

pytestmark = pytest.mark.slow

CODEC = AesGcmCodec({"key": os.urandom(32)})
tenants = Service("ClientTenants", elsewhere=True)
unserved = Service("ClientUnserved", elsewhere=True)


@unserved.handler
async def missing() -> None: ...


@tenants.handler
async def read_tenant() -> str:
    return django_app.tenant.get()


@step
def send_successor(account: str) -> None:
    # Both sends share a lane, so the first has been delivered once the second has a result.
    scoped = client.using(scope="tenant")
    scoped.send(reindex, account, None)
    scoped.send(read_tenant).result()


@tenants.handler(unique="{input:/account}")
async def reindex(account: str, following: str | None) -> None:
    if following:
        await send_successor(following)


@django_app.task
@task_options(unique=Unique("{input:/name}", replace=True))
def publish(name: str, version: int) -> str:
    return f"{name} {version} for {django_app.tenant.get()}"


def with_options(**options):
    backend = settings.TASKS["default"]
    options = backend.get("OPTIONS", {}) | options
    return override_settings(TASKS={"default": {**backend, "OPTIONS": options}})


@pytest.fixture(scope="module", autouse=True)
def server():
    app = App(DjangoMessage, DjangoTask, shop, tenants, Log, Review, codec=CODEC)
    engine = Embedded(None, app, ingress="127.0.0.1:0", admin="127.0.0.1:0")
    codec = f"{__name__}.CODEC"
    with engine, with_options(url=engine.ingress_url, admin_url=engine.admin_url, codec=codec):
        yield engine


@pytest.fixture(scope="module")
def postgres(server, request):
    pytest.importorskip("psycopg", reason="psycopg is missing: pip install 'perdure[postgres]'")
    database = Database()
    request.addfinalizer(database.remove)
    connections.settings["orders"] = connection.settings_dict | {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": database.properties["host"],
        "NAME": "postgres",
        "USER": "test",
    }
    with database.connect() as db:
        create_outbox_table(db)
    outbox = Outbox(
        admin_url=server.admin_url,
        token=None,
        database="orders",
        name="orders",
        properties=properties_of("orders"),
        table=TABLE,
        handler=HANDLER,
    )
    assert subscribe(outbox, "public")
    yield
    connections["orders"].close()
    del connections["orders"], connections.settings["orders"]


@pytest.fixture
def outbox(postgres):
    with with_options(outbox=True, database="orders"):
        yield


def test_each_event_loop_can_use_the_async_client():
    async def view(text: str) -> list[str]:
        started = await aclient.send(echo, text)
        return [await started.result(), await aclient.call(echo, text)]

    assert [asyncio.run(view(text)) for text in "ab"] == [["a", "a"], ["b", "b"]]


@pytest.mark.parametrize("has_outbox", [False, True])
def test_both_clients_can_limit_their_wait(has_outbox, request):
    if has_outbox:
        request.getfixturevalue("outbox")
    started = client.send(collect, 1)
    with pytest.raises(TimeoutError):
        started.result(timeout=0.02)
    with pytest.raises(TimeoutError):
        asyncio.run(aclient.invocation(collect, started.id).result(timeout=0.02))
    started.signal("item", 1)
    assert started.result(timeout=300) == [1]


@pytest.mark.parametrize("has_outbox", [False, True])
def test_handle_ignores_spaces_around_the_idempotency_key(has_outbox, request):
    if has_outbox:
        request.getfixturevalue("outbox")
    key = f"padded {has_outbox}"
    with transaction.atomic("orders" if has_outbox else None):
        started = client.using(idempotency_key=f" {key} ").send(echo, "a")
    assert started.result() == "a"
    assert client.lookup(echo, idempotency_key=key).id == started.id


@pytest.mark.usefixtures("outbox")
def test_outbox_delivers_messages_in_order():
    review = Review("outbox")
    with transaction.atomic("orders"):
        with suppress(ValueError), transaction.atomic("orders"):
            client.send(Log("outbox").add, -1)
            raise ValueError
        added = [client.send(Log("outbox").add, number) for number in range(5)]
        collected, cancelled = client.send(collect, 3), client.send(collect, 1)
        for _ in range(2):
            collected.signal("item", 1, idempotency_key="first")
        collected.reject_signal("item", "secret")
        cancelled.cancel()
        client.send(review.run)
        asked = client.send(review.ask)
        with pytest.raises(TransactionManagementError):
            collected.result()
        with connections["orders"].cursor() as cursor:
            rows = cursor.execute(f"select input::text from {TABLE}").fetchall()
        assert {row[0][:9] for row in rows} == {'"[encoded'}
    collected.signal("item", 3)
    assert client.lookup(review.run).status().stage != "completed"
    client.resolve(client.call(review.find_callback), 7)
    assert (collected.result(), added[-1].result()) == ([1, "secret", 3], [0, 1, 2, 3, 4])
    assert asked.result() == 7
    with pytest.raises(Cancelled):
        cancelled.result()
    assert find_delay("orders") is None


@pytest.mark.usefixtures("outbox")
def test_rejected_message_is_a_failed_invocation():
    started = client.send(missing)
    started.signal("item")
    with pytest.raises(TerminalError):
        started.result()
    failed = client.list(service=DjangoMessage, key=lane_of(started.id), status="failed")
    errors = sorted(each.error for each in failed)
    assert "the send to ClientUnserved/missing" in errors[0]
    assert "the signal 'item'" in errors[1]


@pytest.mark.usefixtures("outbox")
def test_handler_sees_the_context_of_the_send(tenant):
    with transaction.atomic("orders"):
        tenant.set("acme")
        started = client.send(read_tenant)
        tenant.set("later")
    assert started.result() == "acme"


@pytest.mark.usefixtures("outbox")
def test_last_unique_task_replaces_the_others(tenant):
    tenant.set("acme")
    later = publish.using(run_after=timezone.now() + timedelta(days=1))
    with transaction.atomic("orders"):
        for version in range(8):
            later.enqueue("post", version)
        last = publish.enqueue("post", 8)
        assert publish.get_result(last.id).args == ["post", 8]
    wait_for(lambda: publish.get_result(last.id).is_finished)
    assert publish.get_result(last.id).return_value == "post 8 for acme"


@pytest.mark.usefixtures("outbox")
def test_unique_task_is_found_while_it_waits_for_a_worker():
    with mock.patch("perdure.django.outbox.Entry.forward", side_effect=OSError):
        waiting = publish.enqueue("page", 1)
        wait_for(lambda: not has_rows("orders", lane_of(waiting.id)))
        assert publish.get_result(waiting.id).args == ["page", 1]
    wait_for(lambda: publish.get_result(waiting.id).is_finished)
    with pytest.raises(TaskResultDoesNotExist):
        publish.get_result("malformed")


def test_clients_cannot_forge_a_message():
    message = parse_change(f"/perdure/invocations/{client.send(collect, 1).id}/cancel", b"", {})
    with pytest.raises(TerminalError, match="only the outbox"):
        client.call(DjangoMessage("lane").deliver, message)


@pytest.mark.usefixtures("outbox")
def test_unread_rows_are_reported_once(caplog):
    def check() -> list[str]:
        watch.check()
        return [message for message in caplog.messages if "nothing is reading" in message]

    watch = OutboxWatch("orders")
    add.enqueue(1)  # only messages have a subscription here
    assert check() == []
    [warning] = check()
    assert "DjangoOutbox/run" in warning
    assert check() == [warning]


@pytest.mark.usefixtures("outbox")
@pytest.mark.parametrize("following", ["acme", "other"])
def test_send_that_would_join_its_sender_is_a_failed_invocation(following):
    def count_failures():
        failed = client.list(service=DjangoMessage, status="failed")
        return sum("whose step sent it" in each.error for each in failed)

    before = count_failures()
    client.using(scope="tenant").call(reindex, "acme", following)
    assert count_failures() - before == (following == "acme")
