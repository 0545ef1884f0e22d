"""The search finds a label by its value, and labels and targets as they are displayed."""

from collections.abc import Iterator
from contextlib import suppress
from urllib.parse import urlencode

import pytest
from tests.support.calls import send_json

from perdure import App, Object, Service, SyncClient, TerminalError, handler, label, state
from perdure.admin.api.dashboard import label_search
from perdure.embed.engine import Embedded

pytestmark = pytest.mark.slow

shop = Service("LabelledShop")


@shop.handler(labels={"customer": "{input:/customer}"})
async def order(cart: dict[str, str]) -> None:
    pass


@shop.handler
async def refund(account: str) -> None:
    label(account=account)
    raise TerminalError("the bank is down")


@shop.handler
async def browse(visitor: str) -> None:
    if visitor:
        label(visitor=visitor)


class LabelledCart(Object):
    count = state(0)

    @handler
    async def add(self) -> None:
        self.count += 1


@pytest.fixture(scope="module")
def engine() -> Embedded:
    return Embedded(None, App(shop, LabelledCart), admin="127.0.0.1:0")


@pytest.fixture(scope="module")
def client(engine: Embedded) -> Iterator[SyncClient]:
    with engine as client:
        yield client


def _find(engine: Embedded, text: str, **query: object) -> list[str]:
    found = send_json("GET", f"{engine.admin_url}/perdure/find?{urlencode({'q': text, **query})}")
    return sorted(hit["name"] for hit in found["hits"] if hit["kind"] == "label")


def test_names_come_from_declarations_failures_and_recent_invocations(
    engine: Embedded, client: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(label_search, "SAMPLED_ROWS", 1)
    value = "Tea, Time=100%"
    client.call(order, {"customer": value})
    with suppress(TerminalError):
        client.call(refund, value)
    for _ in range(40):
        client.call(browse, "")
    assert _find(engine, value) == [f"account={value}", f"customer={value}"]
    monkeypatch.undo()
    client.call(browse, "ada")
    assert _find(engine, "ada") == ["visitor=ada"]
    assert _find(engine, "ad") == _find(engine, "x" * 2000) == []


def test_leader_returns_the_labels_of_its_partition(engine: Embedded, client: SyncClient) -> None:
    for _ in range(40):  # reaches every partition
        client.call(order, {"customer": "acme"})
    assert _find(engine, "acme", partition=0) == ["customer=acme"]


def test_label_is_found_with_its_name(engine: Embedded, client: SyncClient) -> None:
    client.call(browse, "a=b")
    assert _find(engine, "visitor=a=b") == _find(engine, "a=b") == ["visitor=a=b"]
    assert _find(engine, "customer=a=b") == _find(engine, "=") == []


def test_target_is_found_as_it_is_displayed(engine: Embedded, client: SyncClient) -> None:
    def find(text: str) -> list[tuple[str, str]]:
        found = send_json("GET", f"{engine.admin_url}/perdure/find?{urlencode({'q': text})}")
        return [(hit["kind"], hit["key"]) for hit in found["hits"] if "key" in hit]

    client.call(LabelledCart("eu/7").add)
    assert find("LabelledCart/eu/7/add") == [("handler", "eu/7")]
    assert find("LabelledCart/eu/7") == [("object", "eu/7")]
    for text in ("LabelledCart/eu/8/add", "LabelledCart/eu/7/ad", "LabelledShop/7/order", "No/7"):
        assert find(text) == []
