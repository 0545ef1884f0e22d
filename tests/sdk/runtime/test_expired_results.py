"""The expired result of a handler's own send isn't mistaken for a failure."""

import asyncio

import pytest

from perdure import PauseForPeople, Saga, Service, TerminalError, running, step, sync
from perdure.embed.testing.errors import Stuck
from perdure.sdk.api import calls

WEEKEND = 2 * 86_400
orders = Service("ExpiringOrders")
refunds = []


@pytest.fixture(autouse=True)
def serve(durable):
    refunds.clear()
    durable.serve(orders)


@step
async def refund() -> None:
    refunds.append("refund")


@orders.handler(journal_retention=86_400)
async def ship(is_possible: bool) -> str:
    if not is_possible:
        raise TerminalError("no such address", code=404)
    return "shipped"


async def ship_and_wait(is_possible: bool = True, seconds: int = WEEKEND) -> str:
    sent = ship.send(is_possible)
    await asyncio.sleep(seconds)
    return await sent.result()


@orders.handler
async def in_saga(is_possible: bool = True, seconds: int = WEEKEND) -> str:
    async with Saga() as saga:
        saga.undo(refund)
        return await ship_and_wait(is_possible, seconds)


@orders.handler
async def in_task_group() -> None:
    async with Saga() as saga, asyncio.TaskGroup() as group:
        saga.undo(refund)
        group.create_task(ship_and_wait())


@orders.handler
def in_thread() -> str:
    with sync.Saga() as saga:
        saga.undo(refund)
        return sync.wait(ship_and_wait())


@orders.handler
async def without_saga() -> str:
    return await ship_and_wait()


@orders.handler
async def catches() -> str:
    async with Saga() as saga:
        saga.undo(refund)
        try:
            return await ship_and_wait()
        except TerminalError as error:
            return f"caught {error.code}"


@orders.handler
async def by_id() -> str:
    id = await ship.send(True).id()
    await asyncio.sleep(WEEKEND)
    return await running(id, str).result()


@pytest.mark.parametrize("order", [in_saga, in_task_group, in_thread, without_saga])
def test_expired_result_pauses_instead_of_failing(durable, order):
    with pytest.raises(Stuck, match=r"expired before .* may have succeeded"):
        _ = durable.run(order).result
    assert refunds == []


@pytest.mark.parametrize(
    ("order", "expected"), [(in_saga, ["refund"]), (in_thread, ["refund"]), (without_saga, [])]
)
def test_cancelling_the_paused_invocation_ends_it(durable, order, expected):
    run = durable.start(order)
    with pytest.raises(Stuck):
        _ = run.result
    run.cancel()
    with pytest.raises(TerminalError):
        _ = run.result
    assert refunds == expected


def test_saga_that_began_to_compensate_on_an_earlier_release_finishes(durable, monkeypatch):
    attempts = durable.stub(refund, fails=[PauseForPeople("the bank is closed")])
    with monkeypatch.context() as earlier:
        earlier.setattr(calls, "mark_if_expired", lambda *_: None)
        run = durable.start(in_saga)
        with pytest.raises(Stuck, match="the bank is closed"):
            _ = run.result
    durable.client.invocation(in_saga, run.id).resume()
    with pytest.raises(TerminalError, match="its result has expired"):
        _ = run.result
    assert len(attempts.calls) == 2


def test_handler_can_catch_the_error(durable):
    assert durable.run(catches).result == "caught 404"
    assert refunds == []


def test_real_failure_with_the_same_code_compensates(durable):
    with pytest.raises(TerminalError, match="no such address"):
        _ = durable.run(in_saga, False, 60).result
    assert refunds == ["refund"]


def test_unknown_id_remains_a_failure(durable):
    with pytest.raises(TerminalError, match="there is no invocation"):
        _ = durable.run(by_id).result
