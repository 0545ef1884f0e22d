"""Each tenant has its own keys, by whichever route a call arrives."""

import asyncio
from collections.abc import Iterator
from contextvars import ContextVar
from datetime import timedelta

import httpx
import pytest

from perdure import (
    App,
    Client,
    Embedded,
    Gather,
    Schedule,
    Service,
    SyncClient,
    TerminalError,
    Unique,
    Workflow,
    handler,
    propagate,
    step,
)
from perdure.core.tenants import TENANT_METADATA
from perdure.sdk.runtime.propagation import propagated

HEADER = "x-perdure-context-shop-tenant"
TENANTS = ("acme", "Müller", "public")
tenant = ContextVar("shop_tenant", default="public")
request_id = ContextVar("shop_request", default="")
shop = Service("TenantsShop", elsewhere=True)
charges: list[str] = []
declined: set[str] = set()


@step
async def pay() -> str:
    if tenant.get() in declined:
        raise TerminalError("declined")
    charges.append(tenant.get())
    return tenant.get()


@shop.handler
async def charge(seconds: int = 0) -> str:
    await asyncio.sleep(seconds)
    return await pay()


@shop.handler
async def order(is_send: bool) -> str:
    keyed = charge.using(idempotency_key="invoice-1", labels={"tenant": tenant.get()})
    return await (keyed.send().result() if is_send else keyed())


@shop.handler(gather=Gather(within=5))
async def collect(names: list[str]) -> list[str]:
    return [tenant.get(), *names]


@shop.handler(gather=Gather(quiet=5, overlap=False))
async def refresh(name: str) -> list[str]:
    return [tenant.get(), name]


class TenantsReview(Workflow, elsewhere=True, reusable=True):
    @handler
    async def run(self) -> str:
        await asyncio.sleep(600)
        return await pay()

    @handler(unique=Unique())
    async def remind(self) -> str:
        await asyncio.sleep(60)
        return tenant.get()


@pytest.fixture(autouse=True)
def declared() -> Iterator[None]:
    charges.clear()
    declined.clear()
    token = propagate(tenant, separates_keys=True).set("public")
    other = propagate(request_id, separates_keys=False).set("")
    yield
    tenant.reset(token)
    request_id.reset(other)
    del propagated[tenant], propagated[request_id]


@pytest.fixture
def client(durable) -> SyncClient:
    durable.serve(shop, TenantsReview)
    return durable.client


def each_tenant(times: int = 1) -> Iterator[str]:
    """Acts as each tenant in turn, with a new request ID every time."""
    for number, name in enumerate(TENANTS * times):
        tenant.set(name)
        request_id.set(str(number))
        yield name


def test_variable_must_say_whether_it_separates_keys():
    variable = ContextVar("undecided")
    for options in ({}, {"separates_keys": "no"}):
        with pytest.raises(TypeError, match="separates_keys="):
            propagate(variable, **options)
    assert variable not in propagated
    with pytest.raises(ValueError, match="already propagated"):
        propagate(tenant, separates_keys=False)


def test_idempotency_key_runs_once_for_each_tenant(client, durable):
    keyed = client.using(idempotency_key="invoice-1")
    for name in each_tenant(2):
        assert keyed.call(charge) == keyed.send(charge).result() == name
        bulk = client.send_many(charge, [0, 0], key=lambda _: "invoice-1")
        assert [each.result() for each in bulk] == [name, name]
        assert durable.run(order, False).result == durable.run(order, True).result == name
        assert client.lookup(charge, idempotency_key="invoice-1").result() == name
    assert charges == [*TENANTS]


def test_lookup_doesnt_find_another_tenants_key(client):
    for name in each_tenant():
        for key in ({"idempotency_key": "a"}, {"unique": "b"}):
            with pytest.raises(TerminalError) as missing:
                client.lookup(charge, **key)
            assert missing.value.code == 404
            started = client.using(**key, delay=60).send(charge)
            assert client.lookup(charge, **key).id == started.id, name


@pytest.mark.parametrize("replace", [False, True])
def test_unique_job_is_not_joined_or_replaced_by_another_tenant(client, replace):
    unique = client.using(unique=Unique("sync", replace=replace), delay=60)
    handles = {name: unique.send(charge) for name in each_tenant(2)}
    assert [each.result() for each in handles.values()] == sorted(charges, key=TENANTS.index)
    assert len(charges) == len(TENANTS)


def test_idempotency_key_is_reserved_for_each_tenant(client, durable):
    for unique in ("first", "second"):
        for name in each_tenant():
            assert client.using(idempotency_key="a", unique=unique).call(charge) == name
        durable.advance(hours=12)
    assert charges == [*TENANTS]


def test_batches_and_debounced_calls_have_one_tenant(client):
    sent = {
        name: (client.send(collect, [name]), client.send(refresh, name)) for name in each_tenant(2)
    }
    for name, (batch, debounced) in sent.items():
        assert (batch.result(), debounced.result()) == ([name] * 3, [name] * 2)


def test_reusable_workflow_separates_idempotency_and_unique_keys(client):
    review = TenantsReview("shared")
    for name in each_tenant(2):
        assert client.using(idempotency_key="a").call(review.run) == name
    assert charges == [*TENANTS]
    client.send(review.run)
    reminders = {name: client.send(review.remind) for name in each_tenant()}
    for name in each_tenant():
        assert client.lookup(review.remind, unique=Unique()).id == reminders[name].id
    assert [each.result() for each in reminders.values()] == [*TENANTS]


def test_schedules_of_different_tenants_dont_share_a_debounced_run(client, durable):
    durable.run_schedules()
    soon = Schedule(at=durable.now + timedelta(hours=1))
    for index, _ in enumerate(each_tenant()):
        client.schedules.create(f"refresh-{index}", soon, refresh, "x")
    durable.advance(hours=2)
    assert sorted(each.result()[0] for each in client.list(handler=refresh)) == sorted(TENANTS)


def test_continued_failure_keeps_its_tenants_key(client):
    keyed = client.using(idempotency_key="a")
    tenant.set("acme")
    declined.add("acme")
    with pytest.raises(TerminalError, match="declined"):
        keyed.call(charge)
    declined.clear()
    tenant.set("Müller")
    client.list(handler=charge).retry()
    assert [keyed.call(charge) for _ in each_tenant()] == [*TENANTS]
    assert charges == [*TENANTS]


def test_erasure_frees_only_its_tenants_key(client):
    for name in each_tenant():
        client.using(labels={"tenant": name}).call(order, False)
    client.erase(labels={"tenant": "acme"})
    assert [client.call(order, False) for _ in each_tenant()] == [*TENANTS]
    assert charges == [*TENANTS, "acme"]


@pytest.mark.slow
def test_http_and_both_clients_agree_on_the_tenant():
    async def use_async_client() -> str:
        async with Client(engine.ingress_url) as client:
            await client.using(idempotency_key="a").call(charge)
            return await (await client.lookup(charge, idempotency_key="a")).result()

    engine = Embedded(None, App(shop), ingress="127.0.0.1:0")
    target = {"service": "TenantsShop", "handler": "charge", "idempotencyKey": "a"}
    with engine, httpx.Client(base_url=engine.ingress_url, trust_env=False) as http:
        spellings = ({HEADER: "%61cme"}, {HEADER.upper(): "M%c3%bcller"}, {})
        for name, headers in zip(each_tenant(), spellings, strict=True):
            path = "/restate/invocation/TenantsShop/charge/a/output"
            assert http.get(path, headers=headers).status_code == 404
            reply = http.post("/TenantsShop/charge", headers={**headers, "idempotency-key": "a"})
            assert reply.json() == http.get(path, headers=headers).json() == name
            body = {"target": "idempotentInvocation", **target}
            assert http.post("/restate/attach", json=body, headers=headers).json() == name
            assert asyncio.run(use_async_client()) == name
            with SyncClient(engine.ingress_url) as client:
                started = client.using(idempotency_key="a").send(charge)
            assert started.id == reply.headers["x-restate-id"]
    assert charges == [*TENANTS]


@pytest.mark.slow
def test_send_is_refused_if_an_older_key_has_lost_its_tenant(tmp_path):
    for metadata in ({TENANT_METADATA: "{}"}, {}):
        brief = Service("TenantsBrief", elsewhere=True, metadata=metadata)

        @brief.handler(journal_retention=0)
        async def bill() -> str:
            return await pay()

        engine = Embedded(tmp_path, App(brief), ingress="127.0.0.1:0")
        with engine, SyncClient(engine.ingress_url) as client:
            keyed = client.using(idempotency_key="a")
            tenant.set("acme" if metadata else "Müller")
            if metadata:
                assert keyed.call(bill) == "acme"
                continue
            for request in (keyed.call, keyed.send):
                with pytest.raises(TerminalError, match="separated by tenant") as refusal:
                    request(bill)
                assert refusal.value.code == 409
    assert charges == ["acme"]


@pytest.mark.parametrize("text", ["tenant", '{"x-tenant": ""}', '{"x-perdure-context-A": ""}'])
def test_invalid_declaration_is_refused(durable, text):
    invalid = Service("TenantsInvalid", elsewhere=True, metadata={TENANT_METADATA: text})

    @invalid.handler
    async def ping() -> None: ...

    durable.serve(invalid)
    with pytest.raises(Exception, match="tenant of TenantsInvalid is invalid"):
        durable.run(ping)
