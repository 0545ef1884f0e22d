"""A field that a default factory has filled in keeps its value in every replay."""

import asyncio
import os
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID, uuid4

import attrs
import msgspec
import pytest
from pydantic import (
    AfterValidator,
    AliasPath,
    BaseModel,
    Field,
    RootModel,
    SecretStr,
    model_validator,
)
from tests.sdk.handler_runs import make
from tests.sdk.simulated_server import SimulatedServer

import perdure
from perdure import (
    AesGcmCodec,
    App,
    Service,
    Workflow,
    handler,
    promise,
    signal,
    state,
    step,
    sync,
)
from perdure.proto.runs import DEFAULT_VALUES

SIGNALS = "early", "early", "late"


@dataclass(frozen=True)
class Order:
    item: str = ""
    id: UUID = field(default_factory=uuid4)
    tags: tuple[str, ...] = field(default_factory=tuple)


class Model(BaseModel, extra="forbid"):
    cents: Annotated[int, AfterValidator(lambda euros: euros * 100)] = 0
    id: str = Field(default_factory=lambda: uuid4().hex, alias="ID")
    at: datetime = Field(default_factory=datetime.now, exclude=True)
    token: SecretStr = Field(default_factory=lambda: SecretStr(uuid4().hex))


class Struct(msgspec.Struct, rename="camel"):
    order_id: bytes = msgspec.field(default_factory=lambda: os.urandom(8))


class Row(msgspec.Struct, array_like=True, tag=True):
    count: int = 1
    id: UUID = msgspec.field(default_factory=uuid4)


@attrs.define
class Derived:
    price: Decimal
    id: UUID = attrs.Factory(uuid4)
    label: str = ""

    def __attrs_post_init__(self):
        self.label += str(self.id)


class Nested(BaseModel):
    first: Order = Field(validation_alias=AliasPath("orders", 0))
    second: Order = Field(default_factory=Order)
    code: Annotated[str, AfterValidator(str.upper)] = Field(default_factory=lambda: uuid4().hex)


class Wrapped(BaseModel):
    order: Order

    @model_validator(mode="before")
    @classmethod
    def unwrap(cls, given):
        return given.get("body", given)


@dataclass
class Plain:
    item: str = ""


@dataclass
class Required:
    id: UUID


@step
async def echo(text: str) -> str:
    return text


def serve(hint, content, seen, version=7):
    """Returns a server whose handler receives ``content`` as its input and as three signals."""

    async def buy(order: hint) -> None:
        orders = [order]
        for name in SIGNALS:
            await asyncio.sleep(1)
            orders.append(await signal(name, hint))
        seen.append(orders)
        await asyncio.sleep(1)

    server = SimulatedServer(make(buy).run, 1, version=version, input=content, close=1)
    for name in SIGNALS:
        server.signal(name, content)
    server.journal += [server.due.pop(0), server.due.pop(0)]
    return server


def count_entries(server):
    return sum(DEFAULT_VALUES.encode() in payload for _, payload in server.journal)


@pytest.mark.parametrize(
    ("hint", "content"),
    [
        (Order, b" { } "),
        (Model, b'{"cents": 2}'),
        (Struct, b"{}"),
        (Row, b'["Row"]'),
        (Derived, b'{"price": 1.10}'),
        (Nested, b'{"orders": [{}]}'),
        (Wrapped, b'{"body": {"order": {}}}'),
        (RootModel[list[Model]], b'[{"ID": "a"}, {}]'),
        (dict[int, list[Order | None]], '{"2": [null, {"item": "é}"}], "1": [{}]}'.encode()),
        (frozenset[Order], b'[{"item": "a"}, {"item": "b"}, {}]'),
    ],
)
def test_each_payload_keeps_its_own_defaults(hint, content):
    seen = []
    server = serve(hint, content, seen)
    server.run()
    assert len(seen) > 1 and all(each == seen[0] for each in seen)
    assert seen[0][0] != seen[0][1] != seen[0][2]
    assert count_entries(server) == 4


def test_given_fields_are_validated_once_and_the_others_stay_unset():
    seen = []
    serve(Model, b'{"cents": 2}', seen).run()
    assert seen[-1][0].model_dump(exclude_unset=True) == {"cents": 200}


def test_complete_values_and_empty_containers_are_not_recorded():
    server = serve(Order, b'{"id": "%b"}' % str(uuid4()).encode(), [])
    server.run()
    assert count_entries(server) == 0


@pytest.mark.parametrize("version", [5, 7])
@pytest.mark.parametrize(("old", "new"), [(Order, Order), (Order, Plain), (Plain, Order)])
def test_any_part_of_a_journal_continues_after_a_deploy(old, new, version):
    first = serve(old, b"{}", [], version)
    first.run()
    for length in range(3, len(first.journal) - 2):
        seen = []
        second = serve(new, b"{}", seen, version)
        second.restore(first.journal[:length])
        second.signal("late", b"{}")
        second.run()
        assert len(seen) > 1 and all(each == seen[0] for each in seen)


def test_field_that_has_become_required_keeps_its_value():
    seen = []
    first, second = serve(Order, b"{}", seen), serve(Required, b"{}", seen)
    first.run()
    second.restore(first.journal[:-1])
    second.run()
    assert seen[-1] == [Required(each.id) for each in seen[0]]


def test_factories_may_use_the_journal():
    @dataclass
    class Stamped:
        at: datetime = field(default_factory=perdure.now)
        id: UUID = field(default_factory=perdure.uuid4)

    seen = []
    serve(Stamped, b"{}", seen).run()
    assert seen[0] == seen[-1]


def test_default_that_cannot_be_recorded_is_reported(caplog):
    @dataclass
    class Opaque:
        handle: Any = field(default_factory=object)

    serve(Opaque, b"{}", []).run()
    assert "can't record the default of Opaque.handle" in caplog.text


def test_encrypted_arguments_and_results_survive_replays_and_reruns(durable):
    shop, remote, seen = Service("Shop", elsewhere=True), Service("Shop", elsewhere=True), set()

    @shop.handler
    async def find() -> dict:
        return {}

    @remote.handler(name="find")
    async def find_order() -> Order: ...

    @shop.handler
    def buy(model: Model, order: Order) -> str:
        sync.wait(echo(model.id))
        seen.add((model.id, order.id))
        return str([sync.wait(find_order()).id, sync.wait(signal("more", Model)).id])

    @buy.previous
    async def buy_before(model: Model) -> str: ...

    @remote.handler(name="buy")
    async def buy_json(model: dict, order: dict) -> str: ...

    codec = AesGcmCodec({"key": os.urandom(32)}, accept_plaintext=False)
    durable.serve(App(shop, codec=codec), replay="each")
    run = durable.run(buy_json, {}, {})
    run.signal("more", {})
    assert run.result and DEFAULT_VALUES not in str(run.journal)
    run.rerun(from_step="echo")
    assert len(seen) == 1


def test_state_promises_and_awakeables(durable):
    seen, ids = set(), []

    class Signup(Workflow, elsewhere=True):
        fresh = state(factory=Order)
        stored = state(factory=Order)
        orders = perdure.mapping(Order)
        approved = promise(Order)

        @handler
        async def run(self) -> None:
            self.stored = self.orders["a"] = {}
            await self.approved.resolve({})
            first = self.fresh
            del self.fresh
            ids.append((reply := perdure.awakeable(Order)).id)
            seen.add((first, self.fresh, await reply, await self.approved, await self.approved))
            await echo("")

        @step
        async def look(self) -> Order:
            return self.stored

        @handler
        async def read(self) -> None:
            in_step = await self.look()
            await echo("")
            assert in_step == self.stored
            seen.add((in_step, await self.orders.get("a")))
            await echo("")

    durable.serve(Signup, replay="each")
    run = durable.run(Signup("ada").run)
    durable.resolve(ids[0], {})
    assert run.result is None and [len({*each}) for each in seen] == [4]
    durable.run(Signup("ada").read)
    assert len(seen) == 2


def test_each_item_of_a_batch_keeps_its_defaults(durable):
    shop, seen = Service("Shop", elsewhere=True), set()

    @shop.handler(gather=perdure.Gather(count=2, within=60))
    async def ship(orders: list[Order]) -> None:
        seen.update(orders)
        await echo("")

    durable.serve(shop, replay="each")
    for _ in range(2):
        durable.client.send(ship, [{}])
    durable.advance(minutes=2)
    assert len(seen) == 2
