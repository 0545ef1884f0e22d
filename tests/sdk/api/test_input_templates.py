"""Templates that refer to a handler's arguments, with and without a codec."""

import json
from dataclasses import dataclass
from enum import Enum
from typing import Any
from uuid import UUID

import pytest

from perdure import AesGcmCodec, App, Gather, Pool, Service, TerminalError, signal
from perdure.sdk.api.input_templates import adapt_template, find_defaults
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


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_options_see_the_defaults_of_omitted_arguments(durable, is_encrypted):
    service, mode = Service("Accounts", elsewhere=True), "{input:/mode}"

    @service.handler(unique="{input:/account}/" + mode)
    async def sync(account: str, mode: str = "delta") -> None:
        await signal("done", bool)

    @service.handler(labels={"mode": mode}, pools=Pool(f"api/{mode}", rate="1/1h"))
    async def export(account: str, mode: str | None = "delta") -> None: ...

    @service.handler(gather=Gather(quiet="5s", by=mode))
    async def index(account: str, mode: str = "delta") -> str:
        return account

    durable.serve(App(service, codec=AesGcmCodec({"1": bytes(32)}) if is_encrypted else None))
    client = durable.client
    assert client.send(sync, "a").id == client.send(sync, "a", "delta").id
    _, omitted, null = (client.send(export, "a", *rest) for rest in (["delta"], [], [None]))
    assert omitted.describe().labels == {"mode": "delta"}
    assert omitted.describe().started_at is None  # the first call has used up the rate limit
    assert not null.describe().labels
    runs = client.send(index, "a"), client.send(index, "b", "delta")
    assert [run.result() for run in runs] == ["b", "b"]


def test_only_defaults_in_templates_are_published():
    service = Service("Accounts", elsewhere=True)

    @service.handler(labels={"order": "{input:/order/id}"})
    async def several(token: str = "secret", order: Order = Order("7")) -> None: ...  # noqa: B008

    @service.handler(labels={"mode": "{input:/mode}"})
    async def single(mode: str = "delta") -> None: ...

    assert find_defaults(several) == (("/order/id", "7", "order", False),)
    assert find_defaults(single) == (("", "delta", None, True),)


class JsonCodec:
    """Its output is valid JSON, which the server can't tell from a plain input."""

    full_coverage = True

    def encode(self, content: bytes) -> bytes:
        return json.dumps({"hex": content.hex()}).encode()

    def decode(self, content: bytes) -> bytes:
        return bytes.fromhex(json.loads(content)["hex"])


@pytest.mark.parametrize("codec", [AesGcmCodec({"1": bytes(32)}), JsonCodec()])
@pytest.mark.parametrize("known", [{}, {"item": "{input:/item}"}])
def test_encoded_call_without_the_values_for_a_label_is_rejected(durable, codec, known):
    async def buy(customer: str, item: str) -> None: ...

    served = Service("Shop", elsewhere=True).handler(labels={"customer": "{input:/customer}"})(buy)
    stub = Service("Shop", elsewhere=True).handler(labels=known)(buy)
    durable.serve(App(served.service, codec=codec))
    with pytest.raises(TerminalError, match="label customer"):
        durable.client.send(stub, "c1", "tea")
    labelled = durable.client.using(labels={"customer": "c1"}).send(stub, "c1", "tea")
    assert labelled.describe().labels == {"customer": "c1"}


def test_long_unique_keys_are_rejected(durable):
    @Service("Accounts", elsewhere=True).handler(unique="{input:/text}")
    async def index(text: str) -> None: ...

    durable.serve(index.service)
    durable.client.call(index, "x" * 2**20)
    with pytest.raises(TerminalError, match=r"unique key .* 1048577 bytes"):
        durable.client.call(index, "x" * (2**20 + 1))
    durable.client.using(unique="x" * 60_000).call(index, "")
    with pytest.raises(ValueError, match="unique key is 70,005 bytes"):
        durable.client.using(unique="x" * 70_000).call(index, "")
