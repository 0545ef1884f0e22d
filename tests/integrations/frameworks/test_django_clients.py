"""The clients of ``perdure.django`` in tests: on their own, and with the ``durable`` fixture."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import connection, transaction
from django.db.transaction import TransactionManagementError
from django.test import TestCase, override_settings
from tests.integrations.frameworks import django_app as tasks
from tests.integrations.frameworks.django_handlers import (
    Deploy,
    Log,
    Review,
    collect,
    echo,
    refresh,
    shop,
)

from perdure import (
    Gather,
    OutsideStep,
    SendsRefused,
    Service,
    TerminalError,
    Unreachable,
    create_step_table,
    step,
)
from perdure.django import aclient, client, delivery
from perdure.django.tasks_api import task_backends
from perdure.testing import Durable

steps = Service("ClientSteps", elsewhere=True)


@step(once=transaction.atomic)
def book() -> str:
    started = client.send(collect, 2)
    started.signal("item", 1)
    started.signal("item", 2)
    return started.id


@step
async def send_from_coroutine() -> str:
    return (await aclient.send(echo, "step")).id


@step
async def query() -> int:
    await sync_to_async(lambda: connection.ensure_connection())()  # that thread's connection
    return 1


@steps.handler
async def run_step(name: str) -> str:
    return str(await {"book": book, "send": send_from_coroutine, "query": query}[name]())


@steps.handler
async def read_tenant(number: int) -> str | None:
    return tasks.tenant.get(None)


@steps.handler(gather=Gather(within=1))
async def total(numbers: list[int]) -> int:
    return sum(numbers)


@steps.handler
async def misuse() -> str:
    with pytest.raises(OutsideStep):
        client.send(echo, "a")
    with pytest.raises(OutsideStep):
        await aclient.call(echo, "a")
    return "refused"


@pytest.fixture(autouse=True)
def nothing_sent():
    task_backends["default"].clear()


@pytest.fixture
def engine(durable):
    durable.serve(shop, steps, Log, Review, Deploy)
    return durable


def test_messages_are_collected_in_order_on_commit():
    with transaction.atomic():
        with suppress(ValueError), transaction.atomic():
            client.send(echo, "rolled back")
            raise ValueError
        started = client.send(collect, count=1)
        started.signal("item", {"a": 1})
        client.invocation(collect, started.id).reject_signal("item", "no")
        started.cancel()
        assert client.sent == []
    assert [(each.kind, each.name, each.args, each.kwargs) for each in client.sent] == [
        ("send", None, (), {"count": 1}),
        ("resolve", "item", ({"a": 1},), {}),
        ("reject", "item", ("no",), {}),
        ("cancel", None, (), {}),
    ]
    assert {each.id for each in client.sent} == {started.id}


@pytest.mark.parametrize("value", ["acme", None])
def test_kept_options_use_the_context_of_the_send(engine, tenant, value):
    tenant.set("stale")
    kept, kept_async = client.using(), aclient.using()

    async def send_later():
        sends = kept_async.send(read_tenant, 1), kept_async.send_many(read_tenant, [2, 3])
        tenant.set("at the await")
        for send in sends:
            await send

    tenant.set(value)
    kept.call(read_tenant, 1)
    async_to_sync(kept_async.call)(read_tenant, 1)
    kept.send_many(read_tenant, [2, 3])
    with transaction.atomic():
        kept.send(read_tenant, 1)
        kept.send_many(read_tenant, [2, 3])
        async_to_sync(send_later)()
        tenant.set("at the commit")
    assert [run.result() for run in engine.client.list(handler=read_tenant)] == [value] * 10


def test_deferred_send_knows_its_tenants_id_before_the_commit(tenant, engine):
    with transaction.atomic():
        handles = []
        for name in ("acme", "Müller", "acme", "nobody", None):
            tenant.set(name)
            handles.append(client.using(idempotency_key="a").send(read_tenant, 1))
        ids = [each.id for each in handles]
    results = [engine.client.invocation(read_tenant, id).result() for id in ids]
    assert results == ["acme", "Müller", "acme", "nobody", "nobody"]
    assert len(set(ids)) == len([*engine.client.list(handler=read_tenant)]) == 3


def test_deferred_bulk_send_with_an_idempotency_key_requires_key(engine):
    keyed = client.using(idempotency_key="launch")
    with transaction.atomic(), pytest.raises(TypeError, match="requires key="):
        keyed.send_many(echo, ["a", "b"])
    assert list(engine.client.list(handler=echo)) == []


def test_deferred_bulk_send_with_own_keys(engine):
    client.using(idempotency_key="launch").send_many(echo, ["a", "b"], key=str)
    with transaction.atomic():
        send_many = async_to_sync(aclient.using(idempotency_key="launch").send_many)
        send_many(echo, ["c", "a", "b"], key=str)
    assert sorted(run.result() for run in engine.client.list(handler=echo)) == ["a", "b", "c"]


@pytest.mark.parametrize("key", ["order 1", " order 1\t"])
def test_id_before_the_commit_ignores_spaces_around_the_key(engine, key):
    with transaction.atomic():
        started = client.using(idempotency_key=key).send(echo, "a")
        [again] = client.send_many(echo, ["b"], key=lambda _: "order 1 ")
    assert [run.id for run in engine.client.list(handler=echo)] == [started.id] == [again.id]
    assert started.result() == "a"


@pytest.mark.parametrize("each", [client, aclient], ids=["client", "aclient"])
def test_key_in_the_headers_is_rejected(each):
    with pytest.raises(ValueError, match="idempotency_key="):
        each.using(headers={"idempotency-key": "order 1"})


def test_is_new_is_unknown_until_the_commit(engine):
    with transaction.atomic():
        handles = [client.send(Review("a").run), async_to_sync(aclient.send)(Review("a").run)]
        handles += client.send_many(echo, ["a", "a"], key=str)
        assert [each.is_new for each in handles] == [None] * 4
    assert [each.is_new for each in handles] == [True, False, True, False]
    assert client.send(Review("a").run).is_new is False


def test_is_new_is_unknown_for_unique_calls(engine):
    assert client.send(refresh).is_new is None
    assert async_to_sync(aclient.send)(refresh).is_new is None


def test_is_new_is_unknown_without_an_engine():
    assert client.send(echo, "a").is_new is None


def test_invalid_input_of_a_batch_is_refused_before_the_commit():
    with transaction.atomic():
        with pytest.raises(TerminalError, match="wasn't sent"):
            client.send(total, [None])
        with pytest.raises(SendsRefused) as caught:
            client.send_many(total, [[1], [None], [2]])
    assert [*caught.value.errors] == [1]
    assert [each.args for each in client.sent] == [([1],), ([2],)]


def test_nothing_reaches_a_server_during_tests():
    for request in (
        lambda: client.call(echo, "a"),
        lambda: client.list(handler=echo).page(),
        lambda: client.lookup(Review("a").run),
        lambda: client.send(echo, "a").result(),
        lambda: async_to_sync(aclient.call)(echo, "a"),
    ):
        with pytest.raises(RuntimeError, match="fixture `durable`"):
            request()


@pytest.mark.parametrize(
    "send",
    [
        lambda: client.send(echo),
        lambda: client.send(echo, object()),
        lambda: client.send(Log("k" * 100_000).add, 1),
        lambda: client.using(scope="a b").send(echo, "a"),
        lambda: client.using(limit_key="a").send(echo, "a"),
        lambda: client.using(headers={"a": "b\nc"}).send(echo, "a"),
        lambda: client.using(delay=timedelta(days=40_000)).send(echo, "a"),
        lambda: client.invocation(echo, "17").cancel(),
        lambda: client.resolve("17"),
    ],
)
def test_invalid_message_fails_before_the_commit(send):
    with transaction.atomic(), pytest.raises((TypeError, ValueError)):
        send()
    assert client.sent == []


def test_backends_are_selected_by_alias():
    own = settings.TASKS["default"]
    with override_settings(TASKS={"default": own, "other": own}):
        other = client.with_backend("other")
        other.send(echo, "a")
        assert (client.sent, other.sent.pop().target) == ([], "ClientShop/echo")
        with pytest.raises(ImproperlyConfigured, match="missing"):
            client.with_backend("missing").send(echo, "a")


def test_async_view_joins_the_transaction_of_its_caller():
    with suppress(ValueError), transaction.atomic():
        async_to_sync(aclient.send)(echo, "rolled back")
        raise ValueError
    asyncio.run(aclient.send(echo, "a"))
    assert [each.args for each in client.sent] == [("a",)]


@pytest.mark.slow
def test_ids_are_known_before_the_commit(engine, caplog):
    with transaction.atomic():
        handles = [
            client.send(echo, "a"),
            client.using(idempotency_key="k", scope="acme", delay=3600).send(echo, "b"),
            client.send(Log("a/b").add, 1),
            client.send(Review("a").run),
            client.using(scope="acme").send(Deploy("a").run),
            client.send(Deploy("a").run),
        ]
        client.send(Review("a").approve)
    start = engine.now
    assert [each.result() for each in handles] == ["a", "b", [1], True, "a", "a"]
    assert engine.now - start >= timedelta(minutes=59)
    assert client.lookup(Review("a").run).id == handles[3].id
    assert len([*client.list(handler=echo)]) == 2
    assert "instead of" not in caplog.text


def test_id_of_a_unique_call_is_known_after_the_commit(engine):
    with transaction.atomic():
        started = client.send(refresh)
        with pytest.raises(RuntimeError, match="after the commit"):
            started.cancel()
    assert client.lookup(refresh, unique="all").id == started.id
    assert started.status().stage == "started"


def test_waiting_in_a_transaction_is_refused(engine):
    earlier = client.send(echo, "a")
    with transaction.atomic():
        assert earlier.result() == "a"
        started = client.send(echo, "b")
        for request in (
            lambda: client.call(echo, "c"),
            lambda: async_to_sync(aclient.call)(echo, "c"),
            started.result,
            started.status,
            client.invocation(echo, started.id).result,
            earlier.kill,
        ):
            with pytest.raises(TransactionManagementError, match="after the `atomic` block"):
                request()
        assert earlier.status().stage == "completed"
    assert started.result() == "b"


def test_transaction_of_a_test_case_allows_calls(engine):
    block = transaction.atomic()
    block._from_testcase = True
    with block:
        with TestCase.captureOnCommitCallbacks(execute=True):
            started = client.send(echo, "a")
        assert (started.result(), client.call(echo, "b")) == ("a", "b")
        transaction.set_rollback(True)


def test_rejected_message_is_raised_after_the_others_are_sent(engine):
    completed, callbacks = client.send(echo, "a"), []
    with pytest.raises(TerminalError, match="has completed"), transaction.atomic():
        completed.signal("late")
        started = client.send(echo, "b")
        transaction.on_commit(lambda: callbacks.append(1))
    assert (started.result(), callbacks) == ("b", [1])


def test_async_view_runs_handlers_in_the_fixture(engine):
    assert async_to_sync(aclient.call)(run_step, "query") == "1"


def test_async_step_sends_to_the_fixture(engine):
    assert client.invocation(echo, client.call(run_step, "send")).result() == "step"


def test_handler_is_refused(engine):
    assert client.call(misuse) == "refused"


def test_tasks_are_still_collected_with_the_fixture(engine):
    result = tasks.add.enqueue(1)
    assert task_backends["default"].results == [result]


def test_once_step_retries_its_messages_in_order(engine, monkeypatch):
    create_step_table(transaction.atomic)
    post, attempts = delivery.post, []

    def fail_second(message, *args):
        attempts.append(message.kind)
        if len(attempts) == 2:
            raise Unreachable("no server")
        return post(message, *args)

    monkeypatch.setattr(delivery, "post", fail_second)
    assert client.invocation(collect, client.call(run_step, "book")).result() == [1, 2]
    assert attempts == ["send", "resolve", "resolve", "resolve"]


def test_fixture_starts_without_the_messages_of_earlier_tests():
    client.send(echo, "earlier")
    with Durable() as durable:
        durable.serve(shop)
        client.send(echo, "own")
        assert [message.args for message in client.sent] == [("own",)]
