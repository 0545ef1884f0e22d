"""Templates that refer to a handler's only argument by its name."""

from dataclasses import dataclass
from enum import Enum
from typing import Any
from uuid import UUID

import pytest

from perdure import AesGcmCodec, App, Gather, Pool, Service, signal
from perdure.sdk.api.input_templates import adapt_template
from perdure.sdk.serialization.signature import read_signature


@dataclass
class Order:
    id: str


@dataclass
class Wrapper:
    order: str


class Kind(Enum):
    TEA = "tea"


@pytest.mark.parametrize(
    ("kind", "template", "expected"),
    [
        (str, "a-{input:/order}-{input:/order}", "a-{input:}-{input:}"),
        (int | None, "{input:/order}", "{input:}"),
        (UUID, "{input:/order}", "{input:}"),
        (Kind, "{input:/order}", "{input:}"),
        (list[str], "{input:/order/0}", "{input:/0}"),
        (Order, "{input:/order/id}", "{input:/id}"),
        (Order | None, "{input:/order/id}", "{input:/id}"),
        (Order, "{input:/id}", "{input:/id}"),
        (str, "{input:/orders}", "{input:/orders}"),
        (Wrapper, "{input:/order}", "{input:/order}"),
        (Wrapper | None, "{input:/order}", "{input:/order}"),
        (dict[str, str], "{input:/order}", "{input:/order}"),
        (Any, "{input:/order}", "{input:/order}"),
    ],
)
def test_name_is_removed_unless_it_may_be_a_field(kind, template, expected):
    def buy(order: kind) -> None: ...

    assert adapt_template(template, read_signature(buy)) == expected


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_options_find_the_only_argument(durable, is_encrypted):
    service, name = Service("Accounts", elsewhere=True), "{input:/account}"

    @service.handler(unique=name, labels={"account": name}, pools=Pool(f"api/{name}", rate="1/1h"))
    async def sync(account: str) -> None:
        await signal("done", bool)

    @service.handler(gather=Gather(quiet="5s", by=name))
    async def index(account: str) -> str:
        return account

    durable.serve(App(service, codec=AesGcmCodec({"1": bytes(32)}) if is_encrypted else None))
    client = durable.client
    first, other, joined = (client.send(sync, account) for account in "aba")
    assert first.id == joined.id != other.id
    assert other.describe().labels == {"account": "b"}
    assert other.describe().started_at is not None  # it has its own rate limit
    assert [run.result() for run in [client.send(index, each) for each in "ab"]] == ["a", "b"]
