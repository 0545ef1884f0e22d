"""A bulk retry skips and reports the invocations whose sagas have left work that still stands."""

import asyncio
from contextlib import suppress

import pytest
from tests.embed.admin_requests import admin

from perdure import (
    Retry,
    Saga,
    Service,
    TerminalError,
    Workflow,
    continue_as_new,
    handler,
    step,
    sync,
)
from perdure.engine.tables.saga_handlers import handler_digest
from perdure.sdk.steps.step_options import DeclaredSteps

shop = Service("RetriedShop", elsewhere=True)
blocking = sync.Service("RetriedBlockingShop", elsewhere=True)
ledger = list[int]()
outages = set[str]()


@pytest.fixture(autouse=True)
def _serve(durable, monkeypatch):
    monkeypatch.setattr(DeclaredSteps, "any_at_most_once", False)
    ledger.clear()
    outages.update(("shipping", "refunds"))
    durable.serve(shop, blocking, Payment)


@step
async def move(amount: int, needs: str = "") -> None:
    if needs in outages:
        raise TerminalError(f"no {needs}")
    ledger.append(amount)


@step
async def ship() -> None:
    if "shipping" in outages:
        raise TerminalError("no shipping")


class Till:
    """Opens the saga where no inspection of the handler's code would find it."""

    async def charge(self, ending: str) -> None:
        await move(1)
        async with Saga() as saga:
            saga.undo(move, -1, "refunds" if ending == "stuck" else "")
            await end(ending)


async def end(ending: str) -> None:
    if ending == "bug" and outages:
        raise KeyError("address")
    if ending == "hangs" and outages:
        await asyncio.sleep(3600)
    if ending in ("fails", "stuck"):
        await ship()


@shop.handler(retry=Retry(tries=1), give_up=True)
async def pay(ending: str) -> None:
    await Till().charge(ending)


@shop.handler(retry=Retry(tries=1), give_up=True)
async def plain(ending: str) -> None:
    await move(1)
    await end(ending)


@shop.handler
async def relay(ending: str) -> None:
    await pay(ending)


@shop.handler
async def renew(ending: str) -> None:
    if ending:
        with suppress(TerminalError):
            await Till().charge(ending)
        continue_as_new("")


@blocking.handler
def pay_blocking(ending: str) -> None:
    with sync.Saga() as saga:
        saga.undo(move, -1)
        sync.wait(move(1))


class Payment(Workflow, name="RetriedPayment", elsewhere=True):
    @handler
    async def run(self, ending: str) -> None:
        await pay(ending)


@shop.handler
async def order(way: str, ending: str) -> None:
    ways = {
        "inline": Till().charge,
        "pay": pay,
        "plain": plain,
        "relay": relay,
        "renew": renew,
        "blocking": pay_blocking.start,
        "workflow": Payment("a").run,
        "keyed": pay.using(idempotency_key="a"),
    }
    if way == "send":
        pay.send(ending)
    elif way == "compensation":
        async with Saga() as saga:
            saga.undo(pay, ending)
            await ship()
    else:
        await ways[way](ending)
    await ship()


def start(durable, target, *arguments):
    run = durable.client.send(target, *arguments)
    durable.advance(seconds=5)
    return run


def operate(durable, verb, handler):
    admin(durable, "POST", "/perdure/jobs", {"verb": verb, "filter": {"handler": handler}})
    durable.advance(seconds=5)


def retry(durable, status="failed", **options):
    """Ends the outages, retries, and returns the codes of the skips that need a review."""
    outages.clear()
    result = durable.client.list(status=status).retry(from_failure=False, **options)
    durable.advance(seconds=5)
    return [skip.code for skip in result.skips if skip.needs_review]


def check_skipped(durable, code, status="failed"):
    assert retry(durable, status, dry_run=True) == retry(durable, status) == [code]
    assert sum(ledger) == 1
    assert retry(durable, status, include=code) == []
    assert sum(ledger) == 2


@pytest.mark.parametrize("way", ["inline", "relay", "send", "blocking"])
def test_succeeded_saga_is_repeated_only_on_request(durable, way):
    start(durable, order, way, "succeeds")
    check_skipped(durable, "saga_succeeded")


@pytest.mark.warns("compensation move failed")
def test_failed_refund_prevents_a_retry_after_the_callee_continues_as_new(durable):
    start(durable, order, "renew", "stuck")
    assert retry(durable) == retry(durable, include="unverified") == ["compensation_failed"]
    assert ledger == [1]


def test_recommended_rerun_keeps_the_succeeded_saga(durable):
    run = start(durable, order, "inline", "succeeds")
    path = "/internal/invocations_batch_operations/retry"
    (skip,) = admin(durable, "POST", path, {"invocation_ids": [run.id]})["skipped"]
    assert "rerun --from-step" in skip["reason"]
    outages.clear()
    run.rerun(from_step="ship").result()
    assert ledger == [1]


@pytest.mark.warns("compensation move failed", ending="stuck")
@pytest.mark.parametrize(
    ("way", "ending"),
    [
        ("relay", "fails"),
        ("relay", "stuck"),
        ("keyed", "fails"),
        ("workflow", "succeeds"),
        ("compensation", "succeeds"),
    ],
)
def test_retry_that_repeats_no_standing_work_goes_ahead(durable, way, ending):
    start(durable, order, way, ending)
    assert retry(durable) == []
    assert sum(ledger) == 1
    assert len([*durable.client.list(handler="order", status="succeeded")]) == 1


@pytest.mark.parametrize(
    ("way", "victim", "status"), [("inline", "order", "killed"), ("relay", "pay", "failed")]
)
def test_killed_saga_is_unverified(durable, way, victim, status):
    start(durable, order, way, "hangs")
    operate(durable, "kill", victim)
    check_skipped(durable, "unverified", status)


def test_killed_saga_is_flagged(durable):
    start(durable, order, "inline", "hangs")
    operate(durable, "kill", "order")
    assert [each.status for each in durable.client.list(saga="incomplete")] == ["killed"]


@pytest.mark.parametrize(("way", "ending"), [("relay", "bug"), ("send", "hangs")])
def test_saga_that_gave_up_or_is_still_open_is_unverified(durable, way, ending):
    start(durable, order, way, ending)
    check_skipped(durable, "unverified")


@pytest.mark.warns("compensation move failed", ending="stuck")
@pytest.mark.parametrize("verb", ["purge", "purge-journal"])
@pytest.mark.parametrize(("way", "ending"), [("pay", "succeeds"), ("relay", "stuck")])
def test_saga_without_a_journal_is_unverified(durable, verb, way, ending):
    start(durable, order, way, ending)
    for each in {"pay", way}:
        operate(durable, verb, each)
    check_skipped(durable, "unverified")


@pytest.mark.parametrize(("ending", "verb"), [("hangs", "kill"), ("fails", "purge")])
def test_program_without_sagas_is_retried(durable, ending, verb):
    start(durable, order, "plain", ending)
    operate(durable, verb, "plain")
    assert retry(durable) == []
    assert sum(ledger) == 2


def test_giving_up_warns_only_in_a_handler_with_sagas(durable):
    with pytest.raises(TerminalError, match=r"address.*compensations may have been skipped"):
        start(durable, pay, "bug").result()
    with pytest.raises(TerminalError, match="address") as raised:
        start(durable, plain, "bug").result()
    assert "compensations" not in str(raised.value)
    assert retry(durable) == ["unverified"]
    assert sum(ledger) == 3


def test_other_nodes_can_read_which_handlers_use_sagas(durable):
    start(durable, order, "relay", "succeeds")
    known = admin(durable, "GET", "/internal/retries/saga-handlers")
    pay = handler_digest("RetriedShop/pay")
    assert (known["digests"], known["is_complete"]) == ([pay], True)
    assert pay in {callee for _, callee in known["calls"]}
