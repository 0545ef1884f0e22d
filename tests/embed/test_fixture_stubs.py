"""A stub either takes effect or raises."""

import asyncio
import sqlite3
from contextlib import closing
from dataclasses import dataclass
from functools import partial, wraps

import pytest

from perdure import Object, Retry, Service, Workflow, handler, resource, step, sync
from perdure.testing import Stuck, real_processes


@dataclass
class Bank:
    name: str

    @step
    async def charge(self, cents: int) -> str:
        return "real"

    @sync.step
    def refund(self, cents: int) -> str:
        return "real"

    @sync.step
    def reverse(self, cents: int) -> str:
        return self.refund(cents)

    @step(process=True)
    def render(self, cents: int) -> str:
        return "real"

    @classmethod
    @step
    async def rate(cls, cents: int) -> str:
        return "real"

    @staticmethod
    @step
    async def fee(cents: int) -> str:
        return "real"

    @step
    @staticmethod
    def tax(cents: int) -> str:
        return "real"


@step(once=partial(sqlite3.connect, ":memory:"))
def book(db: sqlite3.Connection, cents: int) -> str:
    return "real"


@step
async def notify(cents: int) -> str:
    return "real"


@step
async def notify_indirectly(cents: int) -> str:
    return await notify(cents)


@sync.step(retry=Retry(first=3600))
def connect() -> str:
    raise OSError("down")


@resource
def database():
    yield "real"


@step(process=True)
def use_in_process(kind: str) -> str:
    return database() if kind == "resource" else bank.refund(1)


class Shelf(Object, name="StubShelf", elsewhere=True):
    @sync.handler
    def count(self) -> str:
        return "real"

    @sync.handler
    def report(self) -> str:
        return f"{self.count()}!"


class Crate(Shelf, name="StubCrate", elsewhere=True): ...


class Review(Workflow, name="StubReview", elsewhere=True):
    @handler
    async def run(self) -> str:
        return "real"


bank = Bank("north")
# These are bound before any stub exists. Each is what the test stubs, and what the handler calls.
STEPS = {
    "bound": (bank.charge, bank.charge),
    "equal instance": (Bank("north").charge, bank.charge),
    "stubbed variant": (bank.charge.using(timeout=5), bank.charge),
    "called variant": (bank.charge, bank.charge.using(timeout=5)),
    "called partial": (bank.charge, partial(bank.charge)),
    "through the class": (bank.charge, partial(Bank.charge, bank)),
    "synchronous": (bank.refund, bank.refund.start),
    "from a synchronous step": (bank.refund, bank.reverse.start),
    "from an async step": (notify, notify_indirectly),
    "process": (bank.render, bank.render),
    "once": (book, book),
    "class method": (Bank.rate, bank.rate),
    "static method": (Bank.fee, bank.fee),
    "step of a static method": (Bank.tax, bank.tax),
    "synchronous wrapper": (notify, sync.step(notify).start),
}
shop = Service("StubShop", elsewhere=True)


@shop.handler
async def call(name: str) -> str:
    return await STEPS[name][1](7)


@shop.handler
async def charge_both() -> list[str]:
    return [await bank.charge(1), await Bank("south").charge(2)]


@shop.handler
def reconnect() -> str:
    return connect()


@shop.handler
async def isolate(kind: str) -> str:
    return await use_in_process(kind)


@pytest.fixture(autouse=True)
def _serve(durable):
    durable.serve(shop, Shelf, Crate, Review)


@pytest.mark.parametrize("name", STEPS)
def test_stub_replaces_a_step(durable, name):
    stub = durable.stub(STEPS[name][0], "stubbed")
    assert durable.run(call, name).result == "stubbed"
    assert stub.calls == [(7,)]


def test_stub_of_a_bound_step_leaves_other_instances_alone(durable):
    durable.stub(bank.charge, "north")
    assert durable.run(charge_both).result == ["north", "real"]
    durable.stub(Bank("south").charge, "south")
    assert durable.run(charge_both).result == ["north", "south"]


def test_stub_of_an_unbound_step_applies_to_every_instance(durable):
    stub = durable.stub(Bank.charge, lambda self, cents: self.name)
    assert durable.run(charge_both).result == ["north", "south"]
    assert stub.calls[0] == (bank, 1)
    assert durable.run(call, "bound").result == "north"


def test_stub_applies_to_the_next_attempt_of_a_failing_step(durable):
    run = durable.start(reconnect)
    durable.stub(connect, "stubbed")
    assert run.result == "stubbed" and run.tries("connect") == 2


def test_stub_of_a_bound_handler_applies_to_its_key(durable):
    durable.stub(Shelf("tea").count, "stubbed")
    durable.stub(Review("a").run, "stubbed")
    assert durable.run(Shelf("tea").report).result == "stubbed!"
    assert durable.run(Shelf("milk").count).result == "real"
    assert [durable.run(Review(key).run).result for key in "ab"] == ["stubbed", "real"]


def test_stub_of_an_inherited_handler_applies_to_every_class(durable):
    durable.stub(Shelf.count, "stubbed")
    assert [durable.run(kind("tea").count).result for kind in (Shelf, Crate)] == ["stubbed"] * 2


@pytest.mark.parametrize(
    "target",
    [len, lambda: 1, partial(notify, 1), wraps(notify)(lambda: 1), call.using(), shop, "notify"],
)
def test_anything_else_is_rejected(durable, target):
    with pytest.raises(TypeError, match="isn't a step, handler or resource"):
        durable.stub(target)


def test_stub_of_a_handler_that_is_not_served_is_rejected(durable):
    @Service("StubShop", elsewhere=True).handler(name="call")
    async def namesake(name: str) -> str: ...

    @Service("StubLate", elsewhere=True).handler
    async def late() -> None: ...

    durable.run(charge_both)
    with pytest.raises(RuntimeError, match="another declaration"):
        durable.stub(namesake)
    with pytest.raises(RuntimeError, match="before the test's first call"):
        durable.stub(late)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["step", "resource"])
def test_process_refuses_to_run_what_is_stubbed(durable, kind):
    durable.stub(database if kind == "resource" else Bank.refund, "stubbed")
    with real_processes(), pytest.raises(Stuck, match="stubs don't reach"):
        _ = durable.run(isolate, kind).result


@pytest.mark.parametrize("kind", ["step", "resource"])
def test_stubs_reach_a_process_step_that_runs_in_a_thread(durable, kind):
    durable.stub(database if kind == "resource" else Bank.refund, "stubbed")
    assert durable.run(isolate, kind).result == "stubbed"


def test_mocks_reach_a_process_step_in_an_async_test(durable_async, monkeypatch):
    monkeypatch.setitem(globals(), "database", lambda: "mocked")
    assert asyncio.run(durable_async.run(isolate, "resource")).result == "mocked"


def test_stub_stays_on_the_tests_thread_even_if_it_uses_the_client(durable):
    def read() -> str:
        assert [*durable.client.list()]
        return connection.execute("select 'stubbed'").fetchone()[0]

    with closing(sqlite3.connect(":memory:")) as connection:
        durable.stub(connect, read)
        assert durable.run(reconnect).result == "stubbed"
