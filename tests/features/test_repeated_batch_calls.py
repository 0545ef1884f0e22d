"""A client's retry of a batched or debounced call, when the handler retains nothing."""

import asyncio

import pytest

from perdure import Gather, Service, TerminalError, step
from perdure.core.limits import COALESCED_RETENTION_MS_MIN
from perdure.proto.automatic_keys import PREFIX
from perdure.testing import Durable

mail = Service("UnretainedMail")
sent: list[str] = []


@step
async def deliver(addresses: list[str]) -> None:
    sent.extend(addresses)


@mail.handler(gather=Gather(count=100, within="5s"), retention=0)
async def batched(addresses: list[str]) -> None:
    await deliver(addresses)
    await asyncio.sleep(3600)


@mail.handler(gather=Gather(quiet="5s"), retention=0)
async def debounced(addresses: list[str]) -> None:
    await deliver(addresses)
    await asyncio.sleep(3600)


@pytest.fixture(autouse=True)
def served(durable: Durable) -> None:
    sent.clear()
    durable.serve(mail)


@pytest.mark.parametrize("seconds", [1, 3000, 3800], ids=["waiting", "running", "finished"])
@pytest.mark.parametrize("repeated", "ab")
@pytest.mark.parametrize(("target", "expected"), [(batched, "abc"), (debounced, "c")])
def test_retry_does_not_repeat_its_input(durable, target, expected, repeated, seconds):
    for name in "abc":
        durable.client.using(idempotency_key=PREFIX + name).send(target, [name])
    durable.advance(seconds=seconds)
    durable.client.using(idempotency_key=PREFIX + repeated).call(target, [repeated])
    assert sent == [*expected]


def test_separate_calls_all_count_and_the_result_expires(durable):
    run = durable.client.send(batched, ["a"])
    durable.client.call(batched, ["a"])
    assert sent == ["a", "a"]
    durable.advance(seconds=COALESCED_RETENTION_MS_MIN / 1000 + 60)
    with pytest.raises(TerminalError) as caught:
        run.result()
    assert caught.value.code == 404
