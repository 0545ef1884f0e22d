"""Cleanup that a handler has skipped is shown to operators and developers."""

import asyncio
from contextlib import aclosing, suppress

import anyio
import pytest
from tests.embed.admin_requests import admin

from perdure import Retry, Saga, Service, TerminalError, continue_as_new, step, sync

refunds: list[str] = []


@step
async def refund() -> None:
    refunds.append("refunded")


async def slow_refund() -> None:
    await asyncio.sleep(10)
    await refund()


async def book(error: BaseException, seconds: float = 1) -> None:
    async with Saga() as saga:
        saga.undo(slow_refund)
        await asyncio.sleep(seconds)
        raise error


async def catches() -> None:
    with suppress(ValueError):
        await book(ValueError("postcode"))


def catches_synchronously() -> None:
    with suppress(ValueError), sync.Saga() as saga:
        saga.undo(slow_refund)
        raise ValueError("postcode")


async def catches_and_continues(is_last: bool = False) -> None:
    if not is_last:
        await catches()
        continue_as_new(True)


async def abandons_and_continues(is_last: bool = False) -> None:
    if not is_last:
        await asyncio.wait([asyncio.create_task(book(ValueError(), 1_000))], timeout=1)
        continue_as_new(True)
    await asyncio.sleep(1_000)


async def cancels_with_anyio() -> None:
    async with anyio.create_task_group() as group:
        group.start_soon(book, ValueError(), 1_000)
        await asyncio.sleep(1)
        group.cancel_scope.cancel()


async def times_out_with_anyio() -> None:
    with anyio.move_on_after(5):
        await book(TerminalError("sold out"))


async def times_out() -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(5):
            await book(TerminalError("sold out"))


async def closes_a_generator() -> None:
    async def bookings():
        async with Saga() as saga:
            saga.undo(slow_refund)
            yield

    async with aclosing(bookings()) as generator:
        await anext(generator)


async def continues_in_the_block(is_last: bool = False) -> None:
    async with Saga() as saga:
        saga.undo(refund)
        if not is_last:
            continue_as_new(True)


def start(durable, function, **options):
    refunds.clear()
    service = Service("Flagged", elsewhere=True)
    handler = service.handler(**options)(function)
    durable.serve(service)
    run = durable.client.send(handler)
    durable.advance(seconds=20)
    return run


@pytest.mark.warns("is incomplete")
@pytest.mark.parametrize(
    ("function", "advice"),
    [
        (catches, "@handler(final=ValueError)"),
        (catches_synchronously, "@handler(final=ValueError)"),
        (catches_and_continues, "@handler(final=ValueError)"),
        (abandons_and_continues, "before continue_as_new"),
        (times_out, "was interrupted"),
        (closes_a_generator, "neither finished nor compensated"),
    ],
)
def test_skipped_compensation_is_flagged(durable, function, advice) -> None:
    run = start(durable, function)
    [listed] = durable.client.list(saga="incomplete")
    assert (listed.id, listed.has_incomplete_saga, refunds) == (run.id, True, [])
    assert (listed.status == "succeeded") == (function is not abandons_and_continues)
    [report] = admin(durable, "GET", f"/perdure/invocations/{run.id}")["saga_reports"]
    assert "slow_refund" in report and "at test_incomplete_sagas.py:" in report and advice in report


@pytest.mark.parametrize(
    ("function", "count"),
    [(catches, 1), (cancels_with_anyio, 1), (times_out_with_anyio, 1), (continues_in_the_block, 0)],
)
def test_complete_saga_is_not_flagged(durable, function, count) -> None:
    run = start(durable, function, final=ValueError)
    durable.advance(days=1)
    assert (run.describe().has_incomplete_saga, len(refunds)) == (False, count)
    assert [*durable.client.list(saga="incomplete")] == []
    with pytest.raises(ValueError, match="must be 'incomplete'"):
        durable.client.list(saga="any")


@pytest.mark.warns("neither finished nor compensated")
def test_flag_survives_a_kill(durable) -> None:
    run = start(durable, abandons_and_continues)
    assert durable.client.list(saga="incomplete").kill().done == 1
    assert [each.id for each in durable.client.list(saga="incomplete", status="killed")] == [run.id]


@pytest.mark.parametrize("has_saga", [False, True])
def test_giving_up_flags_only_a_handler_with_sagas(durable, has_saga) -> None:
    async def main() -> None:
        await (book(ConnectionError("down")) if has_saga else asyncio.sleep(1))
        raise ConnectionError("down")

    run = start(durable, main, retry=Retry(tries=2), give_up=True)
    assert (run.describe().status, run.describe().has_incomplete_saga) == ("failed", has_saga)
    reports = admin(durable, "GET", f"/perdure/invocations/{run.id}").get("saga_reports")
    assert ("may have been skipped" in str(reports)) == has_saga


@pytest.mark.parametrize("has_saga", [False, True])
@pytest.mark.parametrize("is_failing", [False, True])
def test_reason_shows_that_no_cleanup_ran(durable, is_failing, has_saga) -> None:
    async def work() -> None:
        await asyncio.sleep(18 if is_failing else 1_000)
        raise ConnectionError("down")

    async def main() -> None:
        try:
            await asyncio.gather(work(), *([book(ValueError(), 1_000)] if has_saga else []))
        except asyncio.CancelledError:
            await refund()
            raise

    run = start(durable, main)
    run.cancel()
    durable.advance(seconds=100)
    sentence = admin(durable, "GET", f"/perdure/invocations/{run.id}/why")["sentence"]
    is_paused = is_failing and not has_saga
    assert sentence.startswith("being cancelled" if is_paused else "cancelled on request")
    assert ("PY0008" in sentence) == is_paused
    assert ("no cleanup ran" in sentence) == (is_failing and has_saga)
    assert len(refunds) == has_saga + (not is_failing)


@pytest.mark.warns("skipped: slow_refund")
def test_fixture_reports_the_skipped_compensation(durable) -> None:
    assert start(durable, catches).describe().status == "succeeded"
