"""Idempotency keys that have spaces around them, or are passed as a header."""

import pytest

from perdure import Embedded, Service, SyncClient, TerminalError

orders = Service("PaddedOrders", elsewhere=True)


@orders.handler
async def confirm(source: str) -> str:
    return source


@orders.handler
async def forward(key: str) -> str:
    return await confirm.using(idempotency_key=key)("handler")


@pytest.fixture(params=["embedded", "HTTP"])
def client(request):
    engine = Embedded(None, orders, ingress="127.0.0.1:0")
    with engine as embedded, SyncClient(engine.ingress_url) as remote:
        yield embedded if request.param == "embedded" else remote


def test_only_spaces_and_tabs_around_the_key_are_ignored(client):
    def send(key):
        return client.using(idempotency_key=key).send(confirm, "client").id

    assert send(" a b\t") == send("a b") == client.lookup(confirm, idempotency_key="a b ").id
    assert len({send("a b"), send("ab"), send("a  b"), send("a b\N{NO-BREAK SPACE}")}) == 4
    for unused in " unused ", " ":
        with pytest.raises(TerminalError, match="there is no call"):
            client.lookup(confirm, idempotency_key=unused)


def test_call_from_a_handler_is_found_by_its_exact_key(client):
    client.using(idempotency_key="a").call(confirm, "client")
    assert client.call(forward, " a ") == "handler"
    assert client.lookup(confirm, idempotency_key=" a ").result() == "handler"


@pytest.mark.parametrize("name", ["idempotency-key", "Idempotency-Key"])
def test_key_in_the_headers_is_rejected(client, name):
    client.using(idempotency_key="a", headers={"accept-language": "en"}).call(confirm, "a")
    with pytest.raises(ValueError, match="idempotency_key="):
        client.using(headers={name: "checkout 17"})
