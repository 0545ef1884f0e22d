"""Reading an invocation's steps with the clients."""

from contextlib import suppress
from decimal import Decimal

import pytest

from perdure import (
    AesGcmCodec,
    App,
    Retry,
    Service,
    TerminalError,
    UndecodablePayload,
    changed,
    continue_as_new,
    now,
    signal,
    step,
)
from perdure.sdk.client.recorded_steps import StepReader
from perdure.sdk.runtime.payloads import UNCHANGED

orders = Service("RecordedOrders")


@step(at_most_once=True)
async def price(amount: str) -> Decimal:
    return Decimal(amount)


@step
async def render() -> bytes:
    return b"\x89PNG"


@step
async def notify() -> None: ...


@step
async def charge() -> None:
    raise TerminalError("declined")


@step(retry=Retry(first=60))
async def ship() -> None:
    raise OSError


@orders.handler
async def order() -> None:
    now()
    changed("prices")
    await price("1.10")
    await render()
    await notify()
    with suppress(TerminalError):
        await charge()
    await ship()


@orders.handler(journal_retention=0)
async def forget() -> None:
    await notify()


@orders.handler
async def repeat(is_first: bool) -> None:
    await (price("1") if is_first else render())
    await signal("next", bool)
    continue_as_new(False)


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_steps_have_their_outcomes(durable, is_encrypted, monkeypatch):
    monkeypatch.setattr("perdure.sdk.client.recorded_steps.INSPECTION_PAGE_MAX", 2)
    durable.serve(App(orders, codec=AesGcmCodec({"k": bytes(32)}) if is_encrypted else None))
    client = durable.client
    started = client.send(order)
    assert [(each.name, each.status, each.result, each.error) for each in started.steps()] == [
        ("price", "succeeded", "1.10", None),
        ("render", "succeeded", b"\x89PNG", None),
        ("notify", "succeeded", None, None),
        ("charge", "failed", None, "declined"),
        ("ship", "unfinished", None, None),
    ]
    assert [each.result for each in started.steps(price)] == [Decimal("1.10")]
    if is_encrypted:
        client._client.payloads = UNCHANGED
        with pytest.raises(UndecodablePayload):
            started.steps()


@pytest.mark.parametrize("name", ["now", "saga", "changed prices", "sale begins"])
def test_step_may_share_its_name_with_an_internal_entry(durable, name):
    service = Service("Namesakes", elsewhere=True)

    @step(name=name)
    async def namesake() -> str:
        return "mine"

    @service.handler
    async def run() -> None:
        now()
        changed("prices")
        await namesake()

    durable.serve(App(service))
    started = durable.client.send(run)
    assert [(each.name, each.result) for each in started.steps()] == [(name, "mine")]
    assert started.steps(namesake) == started.steps()


def test_expired_journal_differs_from_one_without_steps(durable):
    delayed = durable.client.using(delay=60).send(order)
    assert delayed.steps() == []
    with pytest.raises(TerminalError, match="journal_retention"):
        durable.client.send(forget).steps()


def test_steps_of_different_runs_are_never_mixed(durable, monkeypatch):
    started, read_step = durable.client.send(repeat, True), StepReader._read_step

    def continue_first(reader, call, outcome):
        if call.name == "price":
            started.signal("next", True)
        return read_step(reader, call, outcome)

    monkeypatch.setattr(StepReader, "_read_step", continue_first)
    assert [each.name for each in started.steps()] == ["render"]
