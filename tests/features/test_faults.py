"""The fixture ``durable`` with crashes, cancels, faults, other orders and other SDKs."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import restate
from tests.support.sample_shop import Stock

from perdure import (
    OutsideStep,
    Saga,
    Service,
    TerminalError,
    Workflow,
    awakeable,
    handler,
    invocation,
    promise,
    signal,
    step,
    streams,
)
from perdure.testing import AsyncDurable, Durable, ReplayDiffers, Run, Stuck

trips = Service("Trips", elsewhere=True)
greeter = restate.Service("Greeter")
_NUMBERS = count()


@step
async def book(trip: str) -> str:
    return f"booked {trip}"


@step
async def cancel(trip: str) -> None: ...


@trips.handler
async def travel(trip: str) -> str:
    async with Saga() as saga:
        saga.undo(cancel, trip)
        left, booked = await asyncio.gather(Stock(trip).reserve(1), book(trip))
        await asyncio.sleep(7 * 86_400)
    return f"{booked}, {left} left"


@trips.handler
async def book_and_cancel(trip: str) -> None:
    await cancel(await book(trip))


@trips.handler
async def count_payments() -> int:
    return await signal("paid", int) + await signal("paid", int)


@step
async def ask_for_money(id: str) -> None: ...


@trips.handler
async def be_paid() -> int:
    await ask_for_money(invocation().id)
    return await signal("paid", int) + await signal("paid", int)


@trips.handler
async def race(names: list[str]) -> list[str]:
    return [await done for done in asyncio.as_completed([book(name) for name in names])]


@trips.handler
async def differ() -> None:
    await Stock(str(next(_NUMBERS))).reserve(1)


@trips.handler
async def approve() -> str:
    approval = awakeable(str)
    await book(approval.id)
    return await approval


@greeter.handler()
async def greet(ctx: restate.Context, name: str) -> str:
    for _ in range(3):
        await ctx.sleep(timedelta(days=7))
    return f"hello {name}"


@pytest.mark.slow
def test_handler_survives_crashes_everywhere(durable: Durable) -> None:
    durable.serve(trips, Stock)
    bookings = durable.stub(book, "booked")
    repeated = 0
    for run in durable.crashes(travel, "Rome"):
        assert run.result == "booked, 9 left"
        assert run.journal == ["call Stock/Rome/reserve", "step book", "sleep 7d"]
        assert len(bookings.calls) == run.tries("book")
        repeated += run.tries("book") > 1
    assert repeated


def test_each_step_runs_again_in_one_crash(durable: Durable) -> None:
    durable.serve(trips)
    runs = durable.crashes(book_and_cancel, "Rome")
    tries = [(run.tries("book"), run.tries("cancel")) for run in runs]
    assert tries == [(2, 1), (1, 2), (1, 1), (1, 1)]  # then at the output, and without a crash


@pytest.mark.slow
def test_crash_ends_steps_that_publish(durable: Durable) -> None:
    ended: list[BaseException] = []

    async def publish(trip: str) -> str:
        if trip == "Oslo":  # its result is the place of a crash
            return trip
        try:
            async with streams.open() as writer:
                await writer.send(trip)
        except BaseException as error:
            ended.append(error)
            raise
        return trip

    durable.stub(book, publish)
    for run in durable.crashes(race, ["Rome", "Oslo"]):
        assert (set(run.result), set(run.published)) == ({"Rome", "Oslo"}, {"Rome"})
    assert ended
    assert {type(error) for error in ended} == {asyncio.CancelledError}


class Payment(Workflow, elsewhere=True):
    paid = promise(int)

    @handler
    async def run(self) -> int:
        await asyncio.sleep(86_400)
        async with asyncio.timeout(7 * 86_400):
            return await self.paid

    @handler(shared=True)
    async def pay(self, cents: int) -> None:
        self.paid.resolve(cents)


@pytest.mark.slow
def test_values_are_delivered_while_a_handler_crashes(durable: Durable) -> None:
    durable.serve(trips, Stock, Payment)
    bookings = durable.stub(book, "booked")

    def resolve() -> None:
        durable.resolve(bookings.calls[-1][0], "yes")

    for run in durable.crashes(approve, meanwhile=resolve):
        assert run.result == "yes"
    for counted in durable.crashes(count_payments, meanwhile=lambda run: run.signal("paid", 2)):
        assert counted.result == 4
    payment = Payment("1")
    for paid in durable.crashes(payment.run, meanwhile=lambda: durable.start(payment.pay, 990)):
        assert paid.result == 990
        assert paid.journal[0] == "sleep 1d"


def test_async_test_delivers_values_while_a_handler_crashes(durable_async: AsyncDurable) -> None:
    async def work() -> None:
        durable_async.serve(trips, Stock)
        bookings, runs = durable_async.stub(book, "booked"), 0

        async def resolve() -> None:
            await durable_async.resolve(bookings.calls[-1][0], "yes")

        async for run in durable_async.crashes(approve, meanwhile=resolve):
            assert run.result == "yes"
            runs += 1
        assert runs > 1

    asyncio.run(work())


@pytest.mark.slow
def test_cancelled_handler_cleans_up(durable: Durable) -> None:
    durable.serve(trips, Stock)
    durable.stub(book, "booked")
    undone = durable.stub(cancel)
    outcomes = set[str]()
    for run in durable.cancels(travel, "Rome"):
        try:
            outcomes.add(run.result)
            assert not undone.calls
        except TerminalError as error:
            outcomes.add(error.message)
            assert undone.calls == [("Rome",)]
    assert outcomes == {"cancelled", "booked, 9 left"}


@pytest.mark.long
def test_waiting_handler_is_cancelled_everywhere(durable: Durable) -> None:
    durable.serve(trips, Stock, Payment)
    bookings = durable.stub(book, "booked")

    def outcomes(runs: Iterator[Run[Any]]) -> list[str]:
        return [str(run.outcome) if run.has_ended else "waits" for run in runs]

    def resolve() -> None:
        durable.resolve(bookings.calls[-1][0], "yes")

    payment, all_paid = Payment("1"), set[str]()
    for _ in range(2):  # each time the same. A cancel comes too late for what the handler returns
        counted = durable.cancels(count_payments, meanwhile=lambda run: run.signal("paid", 2))
        assert outcomes(counted) == ["cancelled", "cancelled", "4", "4"]
        approved = durable.cancels(approve, meanwhile=resolve)
        assert outcomes(approved) == ["cancelled", "cancelled", "cancelled", "yes", "yes"]
        paid = durable.cancels(payment.run, meanwhile=lambda: durable.start(payment.pay, 990))
        all_paid.add(" ".join(outcomes(paid)))
    assert all_paid == {"cancelled " * 5 + "990 990 990"}
    assert outcomes(durable.cancels(count_payments)) == ["cancelled", "waits"]


def test_answer_is_lost_after_the_effect(durable: Durable) -> None:
    durable.serve(trips, Stock)
    booked = list[str]()
    durable.stub(book, lambda trip: booked.append(trip) or "booked", lost=1)
    run = durable.run(travel, "Rome")
    assert run.result == "booked, 9 left"
    assert booked == ["Rome", "Rome"] and run.tries("book") == 2


def test_signals_are_repeated(durable: Durable) -> None:
    durable.serve(trips, Stock)
    run = durable.run(count_payments)
    run.signal("paid", 2, times=2)
    assert run.result == 4


def test_every_journal_is_replayed(durable: Durable) -> None:
    durable.serve(trips, Stock)
    with pytest.raises(ReplayDiffers, match="Trips/differ: 1 invocation"):
        durable.run(differ)


def test_services_of_other_sdks_run_in_virtual_time(durable: Durable) -> None:
    durable.serve(restate.app([greeter]))
    began = durable.now
    run = durable.run("Greeter/greet", "Ada")
    assert run.result == "hello Ada" and run.journal == ["sleep 7d"] * 3
    assert timedelta(days=21) <= durable.now - began < timedelta(days=22)


def test_handler_named_by_its_path_takes_one_positional_argument(durable):
    durable.serve(restate.app([greeter]))
    with pytest.raises(TypeError, match="one positional argument"):
        durable.run("Greeter/greet", name="Ada")
    with pytest.raises(TypeError, match="one positional argument"):
        durable.run("Greeter/greet", "Ada", "Lovelace")


def test_async_steps_run_on_the_loop_of_the_test(durable_async: AsyncDurable) -> None:
    async def work() -> None:
        durable_async.serve(trips, Stock)
        here, there = asyncio.get_running_loop(), list[object]()
        bookings = durable_async.stub(
            book, lambda _: there.append(asyncio.get_running_loop()) or "booked"
        )
        assert (await durable_async.run(travel, "Rome")).result == "booked, 9 left"
        assert there == [here]
        run = await durable_async.run(approve)
        with pytest.raises(RuntimeError, match=r"await durable_async\.result"):
            _ = run.result
        await durable_async.resolve(bookings.calls[-1][0], "yes")
        assert await durable_async.result(run) == "yes"

    asyncio.run(work())


def test_async_stub_may_deliver_a_webhook(durable_async: AsyncDurable) -> None:
    async def answer(approval: str) -> str:
        await durable_async.resolve(approval, "yes")
        return "booked"

    async def work() -> None:
        durable_async.serve(trips, Stock)
        durable_async.stub(book, answer)
        assert (await durable_async.run(approve)).result == "yes"

    asyncio.run(work())


def test_stub_may_send_a_signal(durable: Durable) -> None:
    durable.serve(trips)
    durable.stub(ask_for_money, lambda id: durable.signal(id, "paid", 2, times=2))
    assert durable.run(be_paid).result == 4


def test_async_test_sends_signals_and_cancels(durable_async: AsyncDurable) -> None:
    async def work() -> None:
        durable_async.serve(trips)
        run = await durable_async.run(count_payments)
        with pytest.raises(RuntimeError, match=r"await durable_async\.signal\(run, 'paid'"):
            run.signal("paid", 2)
        await durable_async.signal(run, "paid", 2, times=2)
        assert await durable_async.result(run) == 4

        async def pay(run: Run[int]) -> None:
            await durable_async.signal(run, "paid", 3)

        async for each in durable_async.crashes(count_payments, meanwhile=pay):
            assert each.result == 6
        run = await durable_async.run(count_payments)
        await durable_async.cancel(run)
        with pytest.raises(TerminalError, match="cancelled"):
            await durable_async.result(run)

    asyncio.run(work())


def test_seed_changes_the_order_of_steps() -> None:
    found = set[tuple[str, ...]]()
    for seed in (0, 1, 2, 3):
        with pytest.MonkeyPatch.context() as patch:
            durable = Durable(patch, seed)
            durable.serve(trips, Stock)
            durable.stub(book, lambda name: name)
            found.add(tuple(durable.run(race, ["a", "b", "c", "d"]).result))
            durable.close()
    assert len(found) > 1 and ("a", "b", "c", "d") in found


_TESTS = """
import asyncio
from unittest.mock import AsyncMock, patch
from perdure import Service, TerminalError, step

naps = Service("Naps")

@naps.handler
async def nap() -> str:
    await asyncio.sleep(7 * 86_400)
    return "rested"

def test_good(durable):
    assert durable.run(nap).result == "rested"

def test_bad(durable):
    assert durable.run(nap).result == "tired"

@step
async def ring() -> None:
    raise TerminalError("broken")

@naps.handler
async def wake() -> None:
    await ring()

def test_too_late(durable):
    durable.run(wake)
    assert durable.stub(ring).calls

def test_mocked(durable):
    with patch("test_naps.ring", AsyncMock()) as mock:
        durable.run(wake)
    mock.assert_called_once()
"""


@pytest.mark.long
def test_failure_reports_its_seed_and_likely_mistakes_in_parallel_runs(tmp_path: Path) -> None:
    (tmp_path / "test_naps.py").write_text(_TESTS)
    command = [sys.executable, "-m", "pytest", "-n2", "--durable-seed=17", "test_naps.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert "3 failed, 1 passed" in done.stdout
    assert done.stdout.count("use `durable.stub(ring, ...)`") == 1
    assert "repeat with: pytest --durable-seed 17" in done.stdout
    assert done.stdout.count("Read `.result` to get the error") == 1
    assert done.stdout.count("Call `durable.stub` before `durable.run`") == 1


def test_thread_that_answers_a_handler_is_refused_with_the_line(durable: Durable) -> None:
    """As libraries for databases do, whose connections have a thread."""
    connections = ThreadPoolExecutor(1)
    connections.submit(int).result()  # so that it has its thread

    @trips.handler
    async def ask_database() -> int:
        loop = asyncio.get_running_loop()
        answer = loop.create_future()

        def work() -> None:
            with suppress(OutsideStep):
                loop.call_soon_threadsafe(answer.set_result, 1)

        connections.submit(work).result()
        return await answer

    with pytest.raises(Stuck, match=r"test_faults.py:\d+ in work uses loop.call_soon_threads"):
        _ = durable.run(ask_database).result
