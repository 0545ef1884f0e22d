"""``is_new``, which tells a client whether its send started the invocation."""

import asyncio
import pickle

import msgspec
import pytest

from perdure import Client, Embedded, Gather, Service, SyncClient, Workflow, handler, signal

shop = Service("RepeatedSends", elsewhere=True)


@shop.handler
async def echo(text: str) -> str:
    return text


@shop.handler(unique="all")
async def refresh() -> None:
    await signal("done", int)


@shop.handler(gather=Gather(within=3600))
async def total(numbers: list[int]) -> int:
    return sum(numbers)


class Request(Workflow, name="RepeatedRequest", elsewhere=True):
    @handler
    async def run(self, customer: str) -> str:
        return customer


class Build(Workflow, name="RepeatedBuild", elsewhere=True, reusable=True):
    @handler
    async def run(self) -> None: ...


@pytest.fixture(params=["embedded", "HTTP", "fixture"])
def client(request):
    if request.param == "fixture":
        durable = request.getfixturevalue("durable")
        durable.serve(shop, Request, Build)
        yield durable.client
        return
    engine = Embedded(None, shop, Request, Build, ingress="127.0.0.1:0")
    with engine as embedded, SyncClient(engine.ingress_url) as remote:
        yield embedded if request.param == "embedded" else remote


def test_only_the_first_send_to_a_workflow_key_is_new(client):
    first, second = (client.send(Request("a").run, name) for name in ("acme", "globex"))
    assert (first.is_new, second.is_new, second.result()) == (True, False, "acme")
    assert client.send(Request("a").run, "initech").is_new is False


def test_handles_compare_and_serialize_by_their_id(client):
    first, second = (client.send(Request("a").run, "acme") for _ in range(2))
    assert len({first, second}) == 1
    assert msgspec.to_builtins(second) == {"id": first.id}
    restored = pickle.loads(pickle.dumps(second))
    assert (restored, restored.is_new) == (first, None)


def test_key_is_free_after_a_delayed_send_is_cancelled(client):
    client.using(delay=3600).send(Request("a").run, "old").cancel()
    started = client.send(Request("a").run, "new")
    assert (started.is_new, started.result()) == (True, "new")


def test_only_the_first_use_of_an_idempotency_key_is_new(client):
    keyed = client.using(idempotency_key="a")
    assert [keyed.send(echo, "a").is_new for _ in range(2)] == [True, False]
    assert [client.send(echo, "a").is_new for _ in range(2)] == [True, True]


def test_each_input_of_a_bulk_send_has_its_own_answer(client):
    def send(*texts):
        return [each.is_new for each in client.send_many(echo, texts, key=str)]

    assert send("a") == [True]
    assert send("b", "a", "c", "c") == [True, False, True, False]
    assert send("b") == [False]


def test_each_run_of_a_reusable_workflow_is_new(client):
    for _ in range(2):
        started = client.send(Build("a").run)
        assert (started.is_new, started.result()) == (True, None)


def test_call_that_joins_another_is_never_reported_as_new(client):
    for send in (
        lambda: client.send(refresh),
        lambda: client.send(total, [1]),
        lambda: client.using(unique="a", delay=3600).send(echo, "a"),
    ):
        first, second = send(), send()
        assert (second.id, second.is_new) == (first.id, None)


def test_handle_that_does_not_come_from_a_send_has_no_answer(client):
    started = client.send(Request("a").run, "acme")
    assert client.invocation(Request.run, started.id).is_new is None
    assert client.lookup(Request("a").run).is_new is None


def test_async_clients_report_the_same():
    async def send_twice():
        engine = Embedded(None, Request, ingress="127.0.0.1:0")
        async with engine, Client(engine.ingress_url) as remote:
            return [(await each.send(Request("a").run, "acme")).is_new for each in (engine, remote)]

    assert asyncio.run(send_twice()) == [True, False]
