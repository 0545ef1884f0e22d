"""In production, a dictionary whose keys become strings gets one warning per site."""

from datetime import date
from enum import StrEnum
from uuid import UUID

import pytest

from perdure import Object, Service, State, Workflow, handler, mapping, promise, state, step
from perdure.sdk.api.states import encode_state
from perdure.sdk.detectors import guard
from perdure.sdk.serialization.codecs import codec_for

WARNING = "keys become strings"
shop = Service("KeyShop", elsewhere=True)


class Color(StrEnum):
    RED = "red"


class KeyCustomer(Object, elsewhere=True):
    receipts = state(factory=dict)
    typed: State[dict[int, str]] = state(factory=dict)
    years = mapping(dict)

    @handler
    async def mutate(self, order: int) -> None:
        self.receipts[order] = "paid"

    @handler
    async def assign(self, order: int) -> None:
        self.receipts = {"nested": [{order: "paid"}]}

    @handler
    async def put(self, order: int) -> None:
        self.years[str(order)] = {order: "paid"}

    @handler
    async def pay(self, order: int) -> bool:
        is_new = order not in self.typed
        self.typed[order] = "paid"
        return is_new


class KeyFlow(Workflow, elsewhere=True):
    counts = promise(dict)

    @handler
    async def run(self, code: int) -> None:
        await self.counts.resolve({code: 1})


async def count(code: int) -> dict:
    return {code: 1}


@shop.handler
async def from_step(code: int) -> int:
    return (await step(count, name=f"count {code}")(code))[str(code)]


@shop.handler
async def report(code: int) -> dict:
    return {code: 1}


@shop.handler
async def measure(counts: dict) -> int:
    return len(counts)


@shop.handler
async def from_call(code: int) -> int:
    return await measure({code: 1})


@pytest.fixture(autouse=True)
def production(durable):
    with guard.paused():
        yield


def list_warnings(caplog):
    return [message for message in caplog.messages if WARNING in message]


@pytest.mark.warns(WARNING)
@pytest.mark.parametrize(
    ("target", "site"),
    [
        (lambda key: KeyCustomer(key).mutate, "the state KeyCustomer.receipts"),
        (lambda key: KeyCustomer(key).assign, "the state KeyCustomer.receipts"),
        (lambda key: KeyCustomer(key).put, "the state KeyCustomer.years"),
        (lambda key: KeyFlow(key).run, "the promise counts"),
        (lambda _: from_step, "the result of count (test_changed_keys.py:"),
        (lambda _: report, "the result of report (test_changed_keys.py:"),
        (lambda _: from_call, "the argument counts of measure"),
    ],
    ids=["mutation", "assignment", "mapping", "promise", "step", "result", "argument"],
)
def test_each_site_is_accepted_with_one_warning(durable, caplog, target, site):
    for number in (70_001, 70_002):
        assert durable.run(target(str(number)), number).result in (None, 1, {str(number): 1})
    (message,) = list_warnings(caplog)
    assert site in message and "perdure.lost-key-type" in message
    assert "7000" not in message


@pytest.mark.warns(WARNING)
def test_one_site_does_not_hide_another(durable, caplog):
    assert durable.run(report, 200).result == {"200": 1}
    assert durable.run(from_step, 200).result == 1
    assert len(list_warnings(caplog)) == 2


def test_declared_keys_are_preserved_without_a_warning(durable, caplog):
    assert [durable.run(KeyCustomer("a").pay, 7).result for _ in range(2)] == [True, False]
    assert not caplog.messages


@pytest.mark.parametrize(
    "value", [{"day": date(2030, 1, 1)}, {"pair": (1, 2)}, {Color.RED: 1}, {"id": UUID(int=1)}, {}]
)
def test_other_conversions_get_no_warning(caplog, value):
    codec_for(dict).record({1: 2})  # an unrelated value, such as part of a signal
    encode_state(codec_for(dict), "Customer.notes", value)
    assert not caplog.messages


@pytest.mark.filterwarnings("ignore:perdure.lost-key-type")
def test_filter_silences_the_warning(durable, caplog):
    assert durable.run(report, 200).result == {"200": 1}
    assert not caplog.messages
