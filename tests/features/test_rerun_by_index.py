"""A rerun gets the same safety checks, however its starting point is given."""

import asyncio

import pytest
from tests.embed.admin_requests import admin

from perdure import Object, Saga, TerminalError, handler, signal, state, step

effects: list[str] = []


@pytest.fixture(autouse=True)
def _serve(durable):
    effects.clear()
    durable.serve(Till)


@step
async def charge() -> None:
    effects.append("charge")


@step
async def refund() -> None:
    effects.append("refund")


@step
async def pack() -> None:
    effects.append("pack")


@step
async def unpack() -> None:
    effects.append("unpack")


@step
async def ship() -> None:
    raise TerminalError("no courier")


class Till(Object, elsewhere=True):
    sales = state(0)

    @handler
    async def sell(self) -> None:
        async with Saga() as saga:
            saga.undo(refund)
            await charge()
            await pack()
            if not await signal("approved", bool):
                raise TerminalError("rejected")

    @handler
    async def reject(self) -> None:
        async with Saga() as saga:
            saga.undo(refund)
            saga.undo(pack)
            await charge()
            raise TerminalError("rejected")

    @handler
    async def nest(self) -> None:
        async with Saga() as outer:
            outer.undo(refund)
            await charge()
            async with Saga() as inner:
                inner.undo(unpack)
                await pack()
                await ship()

    @handler
    async def hold(self) -> None:
        async with Saga() as saga:
            saga.undo(refund)
            await charge()
            await asyncio.sleep(3600)

    @handler
    async def count(self) -> None:
        sales = self.sales
        await charge()
        await pack()
        self.sales = sales + 1


def start(durable, called):
    started = durable.client.send(called)
    durable.advance(seconds=1)
    return started


def index_of(durable, started, name):
    journal = admin(durable, "GET", f"/perdure/invocations/{started.id}")["journal"]
    return next(entry["index"] for entry in journal if entry.get("name") == name)


def restart(durable, started, query):
    admin(durable, "PATCH", f"/invocations/{started.id}/restart-as-new?{query}")
    durable.advance(seconds=1)


@pytest.mark.parametrize("force", ["false", "true"])
def test_no_index_continues_a_block_that_was_compensated(durable, force):
    sale = start(durable, Till("t").sell)
    sale.signal("approved", False)
    first, compensation = (index_of(durable, sale, name) for name in ("charge", "refund"))
    # The last of these keeps every step of the block, but not the signal that made it fail.
    for index in range(first, compensation - 1):
        with pytest.raises(TerminalError, match="rerun from 'charge'") as refusal:
            restart(durable, sale, f"from={index}&force={force}")
        assert refusal.value.code == 422
    assert effects == ["charge", "pack", "refund"]


def test_refusal_in_nested_sagas_names_a_step_that_is_accepted(durable):
    sale = start(durable, Till("t").nest)
    with pytest.raises(TerminalError, match="rerun from 'charge'"):
        restart(durable, sale, "from_step=ship")
    restart(durable, sale, "from_step=charge")
    assert effects == ["charge", "pack", "unpack", "refund"] * 2


@pytest.mark.parametrize("name", ["pack", "refund"])
def test_succeeded_compensation_is_repeated_only_by_name(durable, name):
    sale = start(durable, Till("t").reject)
    with pytest.raises(TerminalError, match=f"compensation '{name}', which has succeeded"):
        restart(durable, sale, f"from={index_of(durable, sale, name) - 1}")
    restart(durable, sale, f"from_step={name}")
    assert effects.count(name) == 2


@pytest.mark.warns("compensation refund failed")
def test_failed_compensation_can_be_resumed_by_index(durable):
    refunds = durable.stub(refund, fails=[TerminalError("the bank is closed")])
    sale = start(durable, Till("t").reject)
    restart(durable, sale, f"from={index_of(durable, sale, 'refund') - 1}")
    assert (effects, len(refunds.calls)) == (["charge", "pack"], 2)


@pytest.mark.warns("compensation refund failed")
def test_compensation_is_not_resumed_without_its_cancellation(durable):
    refunds = durable.stub(refund, fails=[TerminalError("the bank is closed")])
    held = start(durable, Till("t").hold)
    held.cancel()
    with pytest.raises(TerminalError, match=r"without its cancellation.*--from-step"):
        restart(durable, held, f"from={index_of(durable, held, 'refund') - 1}")
    restart(durable, held, "from_step=refund")
    assert (effects, len(refunds.calls)) == (["charge"], 2)


def test_newer_state_is_not_overwritten(durable):
    older, newer = (start(durable, Till("t").count) for _ in range(2))
    query = f"from={index_of(durable, older, 'pack') - 1}"
    with pytest.raises(TerminalError, match="overwrite a newer value"):
        restart(durable, older, query)
    restart(durable, newer, query)
    assert effects == ["charge", "pack", "charge", "pack", "pack"]


def test_whole_journal_can_be_kept(durable):
    counted = start(durable, Till("t").count)
    journal = admin(durable, "GET", f"/perdure/invocations/{counted.id}")["journal"]
    restart(durable, counted, f"from={len(journal) - 1}")
    assert effects == ["charge", "pack"]
