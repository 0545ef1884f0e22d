"""A rerun never writes a value that another call has changed since the handler read it."""

import asyncio

import pytest

from perdure import Object, Saga, TerminalError, handler, mapping, state, step, sync

effects: list[str] = []
broken: set[str] = set()


@pytest.fixture(autouse=True)
def _serve(durable):
    effects.clear()
    broken.clear()
    durable.serve(Account, SyncAccount, Ledger)


@step
async def perform(action: str) -> None:
    if action in broken:
        raise TerminalError(f"can't {action}")
    effects.append(action)


class Account(Object, elsewhere=True, lazy_state=True):
    balance = state(0)

    @handler
    async def deposit(self, amount: int) -> None:
        balance = self.balance
        await perform("charge")
        self.balance = balance + amount

    @handler
    async def top_up(self) -> None:
        balance = self.balance
        await perform("charge")
        async with Saga() as saga:
            saga.undo(perform, "refund")
            self.balance = balance + 1

    @handler
    async def reset(self) -> None:
        await perform("charge")
        self.balance = 1

    @handler
    async def reward(self) -> None:
        async def credit() -> None:
            self.balance += 1

        await asyncio.gather(perform("thank"), credit())
        await asyncio.sleep(3600)

    @handler
    async def order(self, write: str) -> None:
        balance = self.balance
        try:
            async with Saga() as saga:
                saga.undo(perform, "refund")
                await perform("ship")
        except TerminalError:
            if write == "always" or (write == "if refunded" and "refund" in effects):
                self.balance = balance + 1
            raise

    @handler
    async def ship(self) -> None:
        async with Saga() as saga:
            saga.undo(perform, "refund")
            await perform("ship")

    @handler(shared=True)
    async def read(self) -> int:
        return self.balance


@sync.step(name="perform")
def charge_in_thread() -> None:
    if broken:
        raise TerminalError("can't charge")


class SyncAccount(sync.Object, elsewhere=True):
    balance = state(0)

    @sync.handler
    def deposit(self, amount: int) -> None:
        balance = self.balance
        charge_in_thread()
        self.balance = balance + amount

    @sync.handler(shared=True)
    def read(self) -> int:
        return self.balance


class Ledger(Object, elsewhere=True):
    balances = mapping(int)

    @handler
    async def deposit(self, amount: int) -> None:
        balance = await self.balances.get("cash") or 0
        await perform("charge")
        self.balances["cash"] = balance + amount

    @handler(shared=True)
    async def read(self) -> int:
        return await self.balances.get("cash") or 0


def fail(durable, target, *args):
    broken.update(("charge", "ship", "refund"))
    run = durable.run(target, *args)
    broken.clear()
    return run


@pytest.mark.parametrize("kind", [Account, SyncAccount, Ledger])
def test_rerun_pauses_instead_of_losing_an_update(durable, kind):
    run = fail(durable, kind("a").deposit, 10)
    durable.run(kind("a").deposit, 500)
    again = durable.client.invocation(kind.deposit, run.id).rerun(from_step="perform")
    durable.advance(minutes=1)
    (paused,) = durable.client.list(status="paused")
    assert "would overwrite newer state" in paused.error
    assert durable.run(kind("a").read).result == 500
    again.rerun(interrupt=True).result()
    assert durable.run(kind("a").read).result == 510


@pytest.mark.parametrize("kind", [Account, SyncAccount, Ledger])
def test_writes_of_earlier_runs_are_no_conflict(durable, kind):
    run = durable.run(kind("a").deposit, 10)
    broken.add("charge")
    run = run.rerun(from_step="perform")
    broken.clear()
    assert run.rerun(from_step="perform").result is None
    assert durable.run(kind("a").read).result == 10


def test_rerun_may_assign_a_field_that_it_has_not_read(durable):
    run = fail(durable, Account("a").reset)
    durable.run(Account("a").deposit, 500)
    run.rerun(from_step="perform")
    assert durable.run(Account("a").read).result == 1


def test_task_beside_the_step_reads_the_current_value(durable):
    run = durable.run(Account("a").reward)
    durable.run(Account("a").deposit, 500)
    assert run.rerun(from_step="perform").result is None
    assert durable.run(Account("a").read).result == 502


@pytest.mark.warns("compensation perform failed")
@pytest.mark.parametrize(
    ("write", "refunds", "skips"),
    [
        ("never", 1, []),
        ("if refunded", 1, ["compensating"]),
        ("always", 0, ["compensation_failed"]),
    ],
)
def test_bulk_retry_makes_or_reports_a_refund_despite_newer_state(durable, write, refunds, skips):
    fail(durable, Account("a").order, write)
    durable.run(Account("a").deposit, 500)
    report = durable.client.list(status="failed").retry(from_failure=False)
    assert (effects.count("refund"), [each.code for each in report.skips]) == (refunds, skips)
    assert durable.run(Account("a").read).result >= 500


@pytest.mark.warns("compensation perform failed")
def test_saga_with_unused_lazy_state_can_be_resumed_twice(durable):
    fail(durable, Account("a").ship)
    broken.add("refund")
    assert durable.client.list(status="failed").retry(from_failure=False).done == 0
    broken.clear()
    durable.client.list(status="failed").retry(from_failure=False)
    assert effects.count("refund") == 1


def test_paused_rerun_warns_that_cancelling_it_skips_compensations(durable):
    run = fail(durable, Account("a").top_up)
    durable.run(Account("a").deposit, 500)
    again = durable.client.invocation(Account.top_up, run.id).rerun(from_step="perform")
    durable.advance(minutes=1)
    (paused,) = durable.client.list(status="paused")
    assert "no compensations will run" in paused.error
    again.cancel()
    durable.advance(minutes=1)
    assert [each.id for each in durable.client.list(status="cancelled")] == [paused.id]
    assert "refund" not in effects
    assert durable.run(Account("a").read).result == 500


@pytest.mark.warns("compensation perform failed")
def test_bulk_retry_says_why_a_saga_was_not_resumed(durable):
    fail(durable, Account("a").order, "always")
    durable.run(Account("a").deposit, 500)
    (skip,) = durable.client.list(status="failed").retry(from_failure=False).skips
    assert "could overwrite a newer value" in skip.reason
