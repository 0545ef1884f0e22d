"""Cleanup that has begun runs to its end, and a new run doesn't inherit a cancellation."""

import asyncio
from contextlib import suppress

import pytest

from perdure import (
    Saga,
    Service,
    TerminalError,
    Unique,
    awakeable,
    continue_as_new,
    signal,
    step,
    sync,
)
from perdure.sdk.runtime.cancellation import Cancellation
from perdure.sdk.runtime.sagas.saga_scopes import SagaScopes

trips = Service("CleanupTrips", elsewhere=True)
blocking = sync.Service("CleanupBlocking", elsewhere=True)
done: list[str] = []
broken: set[str] = set()


@pytest.fixture(autouse=True, params=["once", "each"])
def _serve(durable, request):
    done.clear()
    broken.clear()
    durable.serve(trips, blocking, replay=request.param)


@step
async def note(text: str) -> None:
    if text in broken:
        raise TerminalError(f"{text} is broken")
    done.append(text)


@trips.handler
async def refund(name: str) -> None:
    await asyncio.sleep(10)
    await note(f"refund {name}")


@trips.handler
async def book(fails: bool) -> None:
    with suppress(TerminalError):
        async with Saga() as outer:
            outer.undo(refund, "flight")
            async with Saga() as inner:
                inner.undo(refund, "hotel")
                if fails:
                    raise TerminalError("sold out")
                await signal("never", int)
    await signal("never", int)


@blocking.handler
def book_blocking(fails: bool) -> None:
    with suppress(TerminalError), sync.Saga() as saga:
        saga.undo(refund, "flight")
        saga.undo(refund, "hotel")
        raise TerminalError("sold out")
    sync.signal("never", int).result()


@pytest.mark.parametrize("handler", [book, book_blocking])
def test_cancellation_during_compensation_is_delivered_afterwards(durable, handler) -> None:
    run = durable.start(handler, True)
    durable.advance(seconds=5)
    run.cancel()
    with pytest.raises(TerminalError, match="cancelled"):
        _ = run.result
    assert done == ["refund hotel", "refund flight"]


@pytest.mark.warns("compensation refund was interrupted")
@pytest.mark.parametrize("fails", [False, True])
def test_second_explicit_cancellation_interrupts_a_compensation(durable, fails: bool) -> None:
    run = durable.start(book, fails)
    for _ in range(2):
        durable.advance(seconds=2)
        run.cancel()
    durable.advance(seconds=60)
    assert done == ["refund flight"]


@pytest.mark.parametrize("fails", [False, True])
def test_bulk_cancellation_spares_the_calls_of_a_cleanup(durable, fails: bool) -> None:
    durable.client.using(labels={"trip": "1"}).send(book, fails)
    for _ in range(3):
        durable.advance(seconds=4)
        durable.client.list(labels={"trip": "1"}).cancel()
    durable.advance(seconds=60)
    assert done == ["refund hotel", "refund flight"]


@pytest.mark.warns("compensation refund was interrupted")
def test_journal_without_a_shield_replays_as_it_was_recorded(durable, monkeypatch) -> None:
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(Cancellation, "raise_shield", lambda _: None)
        earlier_release.setattr(Cancellation, "lower_shield", lambda _: None)
        earlier_release.setattr(SagaScopes, "applies", lambda _: False)
        run = durable.start(book, True)
        run.cancel()
    with pytest.raises(TerminalError, match="cancelled"):
        _ = run.result
    assert done == ["refund flight"]


@trips.handler(deadline=15)
async def order() -> None:
    await book.using(deadline=10)(False)


def test_deadlines_of_parent_and_child_cancel_the_child_once(durable) -> None:
    durable.start(order)
    durable.advance(seconds=60)
    assert done == ["refund hotel", "refund flight"]


@trips.handler(unique=Unique("trip", replace=True))
async def rebook(name: str) -> None:
    await note(name)
    await book(False)


def test_replacement_starts_after_the_cleanup_of_children(durable) -> None:
    for name in ("first", "second"):
        durable.start(rebook, name)
    durable.advance(seconds=60)
    assert done == ["first", "refund hotel", "refund flight", "second"]


@step
async def flaky() -> None:
    done.append("try")
    if len(done) == 1:
        raise OSError("once")


@trips.handler(deadline=5)
async def watch(is_over: bool) -> None:
    if not is_over:
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(600)
        continue_as_new(True)
    await flaky()


def test_step_is_retried_in_a_run_after_the_deadline(durable) -> None:
    assert durable.run(watch, False).result is None
    assert done == ["try", "try"]


@step
async def poll() -> None:
    try:
        await asyncio.sleep(600)
    finally:
        done.append("poll stopped")


@trips.handler
async def loop(is_last: bool) -> None:
    if is_last:
        await note("next run")
        return
    await asyncio.wait([poll(), note("first run")], return_when=asyncio.FIRST_COMPLETED)
    continue_as_new(True)


@pytest.mark.parametrize("_serve", ["once"], indirect=True)  # "each" would wait for the step
def test_running_steps_stop_before_the_next_run(durable) -> None:
    assert durable.run(loop, False).result is None
    assert done == ["first run", "poll stopped", "next run"]


@trips.handler
async def sell() -> str:
    approval = awakeable(str)
    await note(approval.id)
    await note("ship")
    return f"{await approval} {approval.id}"


def test_rerun_receives_the_awakeable_that_a_kept_step_gave_out(durable) -> None:
    broken.add("ship")
    first = durable.run(sell)
    broken.clear()
    again = first.rerun(from_step="note#2")
    durable.resolve(done[0], "yes")
    assert again.result == f"yes {done[0]}"


@trips.handler
async def hold_seat() -> None:
    try:
        await signal("never", int)
    except asyncio.CancelledError:
        await note("release")
        await note("notify")
        raise


def test_rerun_from_a_later_cleanup_step_finishes_the_cleanup(durable) -> None:
    broken.add("notify")
    first = durable.start(hold_seat)
    first.cancel()
    broken.clear()
    with pytest.raises(TerminalError, match="cancelled"):
        _ = first.rerun(from_step="note#2").result
    assert done == ["release", "notify"]
