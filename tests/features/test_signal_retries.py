"""A client's signal is delivered once, whatever happens to the request and its response."""

from collections.abc import Iterator
from typing import Any

import pytest

from perdure import Embedded, Service, SyncClient, TerminalError, signal
from perdure.sdk.client.transport import Transport
from perdure.web.buffered_response import WholeResponse
from perdure.web.request_stream import StreamFailure

till = Service("Till", elsewhere=True)


@till.handler
async def collect() -> list[int]:
    return [await signal("paid", int), await signal("paid", int)]


@pytest.fixture(scope="module")
def client() -> Iterator[SyncClient]:
    with Embedded(None, till) as client:
        yield client


@pytest.fixture
def faults(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """What the next requests meet: a ``lost`` response or a ``proxy``."""
    planned, exchange = list[str](), Transport.exchange

    async def disturb(*arguments: Any) -> Any:
        fault = planned.pop(0) if planned else ""
        if fault == "proxy":
            return WholeResponse(403, [], b"only POST is routed")
        response = await exchange(*arguments)
        return StreamFailure("timeout", "no response") if "lost" in fault else response

    monkeypatch.setattr(Transport, "exchange", disturb)
    return planned


def test_key_is_recognized_even_after_completion(client: SyncClient) -> None:
    run = client.send(collect)
    run.signal("other", 1, idempotency_key="first")
    run.signal("paid", 5, idempotency_key="first")
    run.reject_signal("paid", "declined", idempotency_key="first")
    assert client.list(handler=collect).signal("paid", 6, idempotency_key="first").done == 1
    run.signal("paid", 7, idempotency_key="second")
    assert run.result() == [5, 7]
    run.signal("paid", 7, idempotency_key="second")
    with pytest.raises(TerminalError, match="has completed"):
        run.signal("paid", 9, idempotency_key="third")


@pytest.mark.parametrize("plan", [["lost"], ["proxy"]])
def test_signal_succeeds_once(client: SyncClient, faults: list[str], plan: list[str]) -> None:
    run = client.send(collect)
    for cents in (5, 7):
        faults += plan
        run.signal("paid", cents)
        assert not faults
    assert run.result() == [5, 7]
