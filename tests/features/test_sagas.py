"""A saga stops its work before it compensates, and its compensations outlast its handler."""

import asyncio
from contextlib import suppress

import pytest
from tests.embed.admin_requests import admin

from perdure import Retry, Saga, Service, TerminalError, continue_as_new, signal, step, sync

trips = Service("SagaTrips", elsewhere=True)
done: list[str] = []
broken: set[str] = set()


@pytest.fixture(params=["once", "each"])
def start(durable, request):
    """Starts a function as a handler, and lets some time pass."""
    done.clear()
    broken.clear()

    def start(function, seconds=100):
        service = Service("SagaMain", elsewhere=True)
        handler = service.handler(function)
        durable.serve(trips, service, replay=request.param)
        run = durable.client.send(handler)
        durable.advance(seconds=seconds)
        return run

    return start


@step
async def note(text: str) -> None:
    if text in broken:
        raise TerminalError(f"{text} is broken")
    done.append(text)


@step
async def hang() -> None:
    try:
        await asyncio.Event().wait()
    finally:
        done.append("stopped")


@trips.handler
async def reserve() -> None:
    try:
        await asyncio.sleep(50)
        await note("reserved")
    except asyncio.CancelledError:
        await later("released", 5)
        raise


async def later(text: str, seconds: float) -> None:
    await asyncio.sleep(seconds)
    await note(text)


async def fail(seconds: float) -> None:
    await asyncio.sleep(seconds)
    raise TerminalError("sold out")


async def book(name: str, fails_after: float = 1_000, refund_takes: float = 10) -> None:
    async with Saga() as saga:
        saga.undo(later, name, refund_takes)
        await fail(fails_after)


async def grouped(*coroutines) -> None:
    async with asyncio.TaskGroup() as group:
        for each in coroutines:
            group.create_task(each)


async def timed(awaitable, seconds: float) -> None:
    async with asyncio.timeout(seconds):
        await awaitable


def describe(durable, run):
    return admin(durable, "GET", f"/perdure/invocations/{run.id}")


@pytest.mark.parametrize(
    ("work", "expected"),
    [
        (lambda: reserve(), ["released", "undo"]),
        (lambda: reserve.using(idempotency_key="alone")(), ["released", "undo"]),
        (lambda: reserve.function(), ["released", "undo"]),
        (lambda: grouped(grouped(reserve.function())), ["released", "undo"]),
        (lambda: asyncio.wait([reserve()]), ["released", "undo"]),
        (lambda: timed(reserve(), 1), ["released", "undo"]),
        (lambda: book("inner"), ["inner", "undo"]),
        (lambda: book("inner", 1), ["inner", "undo"]),
        (lambda: reserve.send().result(), ["undo", "reserved"]),
        (lambda: asyncio.shield(reserve()), ["undo", "reserved"]),
        (lambda: asyncio.shield(asyncio.gather(reserve())), ["undo", "reserved"]),
        (lambda: asyncio.shield(asyncio.create_task(reserve())), ["undo", "reserved"]),
    ],
)
def test_saga_stops_only_its_own_work_before_compensating(start, work, expected) -> None:
    async def main() -> None:
        async with Saga() as saga:
            saga.undo(note, "undo")
            await asyncio.gather(work(), fail(2))

    assert start(main).describe().status == "failed"
    assert done == expected


@pytest.mark.parametrize("start", ["once"], indirect=True)  # "each" would wait for the step
def test_running_step_stops_before_its_compensation(start) -> None:
    async def main() -> None:
        async with Saga() as saga:
            saga.undo(note, "undo")
            await asyncio.gather(hang(), note("hotel"))

    broken.add("hotel")
    start(main)
    assert done == ["stopped", "undo"]


def test_shielded_step_finishes_before_its_compensation(start) -> None:
    @step(retry=Retry(first=5))
    async def charge() -> None:
        done.append("charge")
        if len(done) == 1:
            raise OSError("once")

    async def main() -> None:
        async with Saga() as saga:
            saga.undo(note, "undo")
            await asyncio.gather(asyncio.shield(charge()), fail(1))

    start(main)
    assert done == ["charge", "charge", "undo"]


@trips.handler
async def share() -> None:
    await reserve.using(unique="seat")()


@pytest.mark.parametrize("other", [share, reserve.using(unique="seat")])
def test_saga_does_not_wait_for_a_shared_call(start, other) -> None:
    async def main() -> None:
        outside = other()
        with suppress(TerminalError):
            async with Saga() as saga:
                saga.undo(note, "undo")
                await asyncio.gather(reserve.using(unique="seat")(), fail(2))
        await outside

    start(main)
    assert done == ["undo", "reserved"]


@trips.handler
async def linger() -> None:
    try:
        await signal("done", bool)
    finally:
        await signal("cleaned", bool)


def test_synchronous_saga_waits_for_its_calls_and_shows_it(durable, start) -> None:
    def main() -> None:
        with sync.Saga() as saga:
            saga.undo(note, "undo")
            sync.wait(asyncio.gather(linger(), fail(1)))

    run = start(main)
    assert run.describe().reason == "about to compensate: waiting for SagaTrips/linger"
    assert describe(durable, run)["reason"]["waits_to_compensate"]
    assert done == []
    durable.client.list(handler="linger").kill()
    durable.advance(seconds=1)
    assert done == ["undo"]


def test_cleanup_of_a_cancelled_task_is_not_cancelled_again(durable, start) -> None:
    async def main() -> None:
        async with Saga() as saga:
            saga.undo(note, "undo")
            await asyncio.gather(reserve.function(), fail(1_000))

    start(main, 1).cancel()
    durable.advance(seconds=10)
    assert done == ["released", "undo"]


@pytest.mark.warns("compensation later was interrupted", cancels=2)
@pytest.mark.parametrize("join", [asyncio.gather, grouped])
@pytest.mark.parametrize(("cancels", "expected"), [(1, ["flight", "hotel"]), (2, ["flight"])])
def test_concurrent_sagas_survive_one_cancellation(durable, start, join, cancels, expected) -> None:
    async def main() -> None:
        await join(book("flight", refund_takes=1), book("hotel"))

    run = start(main, 1)
    for _ in range(cancels):
        run.cancel()
        durable.advance(seconds=3)
    durable.advance(seconds=20)
    assert (run.describe().status, done) == ("cancelled", expected)


@pytest.mark.slow
@pytest.mark.parametrize("join", [asyncio.gather, grouped])
@pytest.mark.parametrize("wrap", [lambda each: each, asyncio.gather, asyncio.shield, grouped])
@pytest.mark.parametrize("fails_after", [1, 1_000])
def test_failure_of_a_sibling_lets_a_saga_compensate(start, join, wrap, fails_after) -> None:
    async def travel() -> None:
        try:
            await wrap(book("hotel", fails_after))
        except TerminalError:
            await note("fallback")
        await note("carried on")

    async def main() -> None:
        await join(travel(), timed(fail(1_000), 2), book("flight", refund_takes=20))

    assert start(main).describe().status == "failed"
    assert sorted(done) == ["flight", "hotel"]


def test_task_group_cancels_neither_a_saga_in_its_block_nor_later_code(start) -> None:
    async def main() -> None:
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(fail(2))
                await book("hotel", 1)
        await note("carried on")

    start(main)
    assert done == ["hotel", "carried on"]


def test_compensation_can_use_timeouts_and_task_groups(start) -> None:
    async def refund() -> None:
        with suppress(TimeoutError):
            await timed(signal("never", int), 1)
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(fail(1))
                await signal("never", int)
        await note("undo")

    async def main() -> None:
        async with Saga() as saga:
            saga.undo(refund)
            await fail(1)

    start(main)
    assert done == ["undo"]


@pytest.mark.warns("compensation later was interrupted")
@pytest.mark.slow
@pytest.mark.parametrize("limit", [timed, asyncio.wait_for])
@pytest.mark.parametrize("wrap", [lambda each: each, asyncio.gather, grouped])
def test_enclosing_timeout_interrupts_a_compensation(durable, start, limit, wrap) -> None:
    async def main() -> None:
        await limit(wrap(book("hotel", 1)), 5)

    assert "later was interrupted" in describe(durable, start(main))["reason"]["error"]
    assert done == []


@pytest.mark.warns("neither finished nor compensated", continues=True)
@pytest.mark.parametrize("continues", [False, True])
def test_open_sagas_compensate_unless_the_handler_continues(start, caplog, continues) -> None:
    async def main(is_last: bool = False) -> None:
        if is_last:
            return
        tasks = [
            asyncio.create_task(book("cancelled", 1_000, 5)),
            asyncio.create_task(book("open")),
        ]
        await asyncio.wait(tasks, timeout=1)
        tasks[0].cancel()
        if continues:
            continue_as_new(True)

    assert start(main).describe().status == "succeeded"
    assert done == (["cancelled"] if continues else ["cancelled", "open"])
    assert ("neither finished nor compensated" in caplog.text) == continues


@pytest.mark.warns("compensation note failed")
@pytest.mark.parametrize("is_sync", [False, True])
@pytest.mark.parametrize("continues", [False, True])
def test_failed_compensation_is_reported(durable, start, is_sync: bool, continues: bool) -> None:
    def block(saga: Saga) -> None:
        saga.undo(later, "flight", 0)
        saga.undo(note, "hotel")
        raise TerminalError("sold out")

    async def main() -> None:
        async with Saga(continue_on_error=continues) as saga:
            block(saga)

    def blocking() -> None:
        with sync.Saga(continue_on_error=continues) as saga:
            block(saga)

    broken.add("hotel")
    error = describe(durable, start(blocking if is_sync else main))["reason"]["error"]
    assert error.startswith("hotel is broken [compensation note failed")
    assert error.endswith("sold out]" if continues else "sold out; skipped: later]")
    assert done == (["flight"] if continues else [])


async def book_with_a_bug(is_in_compensation: bool = False) -> None:
    def crash() -> None:
        if "code" in broken:
            raise KeyError("custmer")

    async with Saga() as saga:
        saga.undo(note, "undo")
        await note("booked")
        if is_in_compensation:
            saga.undo(crash)
            await fail(1)
        crash()


async def catch(awaitable) -> None:
    with suppress(KeyError, ExceptionGroup):
        await awaitable


async def ignore(coroutine) -> None:
    await asyncio.wait([asyncio.create_task(coroutine)])


@pytest.mark.warns("ended without a retry")
@pytest.mark.parametrize(
    ("work", "skipped"),
    [
        (lambda: catch(book_with_a_bug()), "note"),
        (lambda: catch(grouped(book_with_a_bug(), fail(1_000))), "note"),
        (lambda: ignore(book_with_a_bug()), "note"),
        (lambda: asyncio.gather(book_with_a_bug(), return_exceptions=True), "note"),
        (lambda: catch(book_with_a_bug(is_in_compensation=True)), "crash, note"),
    ],
)
def test_saga_is_reported_if_its_retryable_error_is_swallowed(start, caplog, work, skipped) -> None:
    async def main() -> None:
        await work()
        await later("carried on", 1)

    broken.add("code")
    run = start(main)
    assert (run.describe().status, done) == ("succeeded", ["booked", "carried on"])
    [report] = [each for each in caplog.messages if "is incomplete" in each]
    assert "KeyError: 'custmer'" in report
    assert f"skipped: {skipped}. The error was raised at test_sagas.py:" in report
    assert ("@handler(final=KeyError)" in report) == (skipped == "note")
    assert run.describe().has_incomplete_saga


@pytest.mark.warns("ended without a retry")
def test_failure_lists_compensations_that_a_converted_error_skipped(durable, start) -> None:
    def main() -> None:
        try:
            with sync.Saga() as saga:
                saga.undo(note, "undo")
                raise KeyError("custmer")
        except KeyError:
            raise TerminalError("no such customer") from None

    error = describe(durable, start(main))["reason"]["error"]
    assert error.startswith("no such customer [the retryable error KeyError: 'custmer' left a saga")
    assert error.endswith("skipped: note]")


def test_saga_is_not_reported_if_its_error_is_retried(start, caplog) -> None:
    async def main() -> None:
        await book_with_a_bug()

    broken.add("code")
    run = start(main, 2)
    broken.clear()
    run.resume()
    run.result()
    assert done == ["booked"]
    assert "is incomplete" not in caplog.text


@pytest.mark.warns("compensation later failed")
@pytest.mark.parametrize("fails_after", [0, 1_000])
def test_cancellation_does_not_hide_a_failed_compensation(durable, start, fails_after) -> None:
    async def main() -> None:
        await asyncio.gather(fail(1_000), book("hotel", fails_after), return_exceptions=True)

    broken.add("hotel")
    run = start(main, 1)
    run.cancel()
    durable.advance(seconds=20)
    assert run.describe().status == "failed"
    assert "hotel is broken" in run.describe().reason


def test_cancellation_reaches_the_sagas_of_a_handler_that_keeps_failing(durable, start) -> None:
    async def crash() -> None:
        await asyncio.sleep(1)
        raise KeyError("custmer")

    async def main() -> None:
        await asyncio.gather(book("hotel"), crash())

    run = start(main, 3)
    assert done == []
    run.cancel()
    durable.advance(seconds=20)
    assert (run.describe().status, done) == ("cancelled", ["hotel"])


@pytest.mark.warns("ended without a retry")
def test_synchronous_saga_leaves_a_later_cancellation_to_the_open_one(durable, start) -> None:
    def stay(hotel: str, seconds: str) -> None:
        with sync.Saga() as saga:
            saga.undo(note, f"refund {hotel}")
            sync.wait(note(f"charge {hotel}"))
            sync.sleep(int(seconds))

    def main() -> None:
        with suppress(ValueError):
            stay("a", "long")
        stay("b", "1000")

    run = start(main)
    run.cancel()
    durable.advance(seconds=20)
    assert (run.describe().status, done) == ("cancelled", ["charge a", "charge b", "refund b"])


@pytest.mark.parametrize("is_caught", [False, True])
def test_retryable_error_in_a_task_group_compensates_only_if_caught(
    durable, start, is_caught
) -> None:
    async def crash() -> None:
        await asyncio.sleep(1)
        if "code" in broken:
            raise KeyError("custmer")

    async def travel() -> None:
        async with Saga() as saga:
            saga.undo(note, "undo")
            await reserve()

    async def main() -> None:
        with suppress(ExceptionGroup if is_caught else TerminalError):
            await grouped(travel(), crash())

    broken.add("code")
    run = start(main, 2)
    if not is_caught:
        broken.clear()
        run.resume()
    durable.advance(seconds=100)
    assert run.describe().status == "succeeded"
    assert done == (["released", "undo"] if is_caught else ["reserved"])


@pytest.mark.parametrize("start", ["once"], indirect=True)  # "each" would wait for the step
def test_caught_error_in_a_task_group_does_not_repeat_a_running_step(start) -> None:
    async def crash() -> None:
        await note("crash")
        raise KeyError("custmer")

    async def travel() -> None:
        async with Saga() as saga:
            saga.undo(note, "undo")
            await hang()

    async def main() -> None:
        with suppress(ExceptionGroup):
            await grouped(travel(), crash())

    assert start(main).describe().status == "succeeded"
    assert done == ["crash", "stopped", "undo"]


def test_pending_cancellation_does_not_interrupt_a_compensation(start) -> None:
    async def main() -> None:
        with suppress(TerminalError):
            async with Saga() as saga:
                saga.undo(note, "undo")
                asyncio.current_task().cancel()  # as a failing task group does from Python 3.13 on
                raise TerminalError("sold out")
        await note("carried on")

    start(main)
    assert done == ["undo"]
