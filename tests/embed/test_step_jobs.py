"""Only a saga, a retry, a cancellation and a kill wait for a stopped step's thread pool jobs."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress

import anyio.to_thread
import pytest
from asgiref.sync import sync_to_async
from tests.support.polling import wait_for
from tests.support.step_timeouts import overrun

from perdure import Object, Retry, Saga, Service, StepFailed, TerminalError, handler, step, sync
from perdure.embed.engine import Embedded

pytestmark = pytest.mark.slow

_WAIT_S = 30  # reached only if a test fails
_OVERTAKE_S = 0.1  # how long a job lingers, so that later work could overtake it
_SOON_S = 0.02
_ONCE = Retry(tries=1)


class Payments:
    """A charge that blocks in a thread, and a refund that must not overtake it."""

    def __init__(self):
        self.events = []
        self.started, self.released = threading.Event(), threading.Event()
        self.is_stuck = False  # if true, the charge lasts until it is released

        @step
        async def refund() -> None:
            self.events.append("refunded")
            self.released.set()

        self.refund = refund

    def block(self):
        self.started.set()
        overrun()
        self.released.wait(_WAIT_S if self.is_stuck else _OVERTAKE_S)
        self.events.append("charged")

    async def charge(self):
        self.started.clear()
        job = asyncio.get_running_loop().run_in_executor(None, self.block)
        assert self.started.wait(_WAIT_S)  # or a timeout could cancel the job while it is queued
        await job

    def as_step(self, **options):
        async def charge() -> None:
            await self.charge()

        return step(charge, **{"stop_grace": 600, "retry": _ONCE} | options)

    def cancel(self, client, target):
        invocation = client.send(target)
        assert self.started.wait(_WAIT_S)
        invocation.cancel()
        with pytest.raises(TerminalError, match="cancel"):
            invocation.result()


@pytest.fixture
def payments():
    payments = Payments()
    yield payments
    payments.released.set()


@pytest.fixture
def service():
    return Service("Shop", elsewhere=True)


async def with_step_timeout(charge):
    with suppress(StepFailed):
        await charge.using(timeout=_SOON_S)()


async def with_wait_for(charge):
    with suppress(TimeoutError):
        await asyncio.wait_for(charge(), _SOON_S)


async def with_timeout(charge):
    with suppress(TimeoutError):
        async with asyncio.timeout(_SOON_S):
            await charge()


async def with_race(charge):
    loser = charge()
    await asyncio.sleep(_SOON_S)
    loser.cancel()


async def with_task_group(charge):
    async def pay():
        await charge()

    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(pay())
            await asyncio.sleep(_SOON_S)
            raise TerminalError("sold out")


each_way_to_stop = pytest.mark.parametrize(
    "give_up", [with_step_timeout, with_wait_for, with_timeout, with_race, with_task_group]
)


@pytest.mark.parametrize("pool", ["to_thread", "own", "nested", "asgiref", "anyio"])
def test_compensation_waits_for_a_job(service, payments, caplog, pool):
    @step
    async def charge() -> None:
        match pool:
            case "to_thread":
                await asyncio.to_thread(payments.block)
            case "own":
                await asyncio.wrap_future(executor.submit(payments.block))
            case "nested":
                await asyncio.to_thread(executor.submit, payments.block)
                await asyncio.Event().wait()
            case "asgiref":
                await sync_to_async(payments.block)()
            case "anyio":
                await anyio.to_thread.run_sync(int)  # the next job reuses this thread
                await anyio.to_thread.run_sync(payments.block)

    @service.handler
    async def buy() -> None:
        async with Saga() as saga:
            saga.undo(payments.refund)
            await charge()

    with ThreadPoolExecutor(1) as executor, Embedded(None, service) as engine:
        payments.cancel(engine, buy)
    assert payments.events == ["charged", "refunded"]
    assert "kept running" not in caplog.text


@pytest.mark.parametrize("case", ["fails in a saga", "returns in a saga", "fails elsewhere"])
def test_only_a_failure_in_a_saga_waits_after_a_timeout_inside_the_step(service, payments, case):
    payments.is_stuck = case != "fails in a saga"

    def block():
        payments.released.wait(_WAIT_S if payments.is_stuck else _OVERTAKE_S)
        payments.events.append("charged")

    @step(retry=_ONCE, stop_grace=600)
    async def charge() -> None:
        with suppress(TimeoutError) if case == "returns in a saga" else nullcontext():
            await asyncio.wait_for(asyncio.shield(asyncio.to_thread(block)), _SOON_S)

    @service.handler
    async def buy() -> None:
        with suppress(StepFailed):
            async with nullcontext() if case == "fails elsewhere" else Saga():
                await charge()
        await payments.refund()

    with Embedded(None, service) as engine:
        engine.call(buy)
        wait_for(lambda: len(payments.events) == 2)
    assert payments.events[0] == ("refunded" if payments.is_stuck else "charged")


@each_way_to_stop
def test_step_that_is_stopped_in_a_saga_waits_for_its_job(durable, service, payments, give_up):
    @service.handler
    async def buy() -> None:
        async with Saga() as saga:
            saga.undo(payments.refund)
            await give_up(payments.as_step())
            raise TerminalError("too slow")

    with pytest.raises(TerminalError, match="too slow"):
        _ = durable.run(buy).result
    assert payments.events == ["charged", "refunded"]


@each_way_to_stop
@pytest.mark.parametrize("place", ["no saga", "beside a saga", "compensation", "cleanup"])
def test_step_that_is_stopped_elsewhere_does_not_wait(service, payments, caplog, give_up, place):
    payments.is_stuck = True
    charge, is_ready = payments.as_step(), threading.Event()

    @step
    async def idle() -> None:
        is_ready.set()
        await asyncio.Event().wait()

    async def hold_saga(finished):
        async with Saga():
            await finished.wait()

    @service.handler
    async def look_up() -> None:
        match place:
            case "no saga":
                await give_up(charge)
            case "beside a saga":
                other = asyncio.create_task(hold_saga(finished := asyncio.Event()))
                await give_up(charge)
                finished.set()
                await other
            case "compensation":
                with suppress(TerminalError):
                    async with Saga() as saga:
                        saga.undo(give_up, charge)
                        raise TerminalError("sold out")
            case "cleanup":
                with suppress(asyncio.CancelledError):
                    await idle()
                asyncio.current_task().uncancel()
                await give_up(charge)

    with Embedded(None, service) as engine:
        invocation = engine.send(look_up)
        if place == "cleanup":
            assert is_ready.wait(_WAIT_S)
            invocation.cancel()
        invocation.result()
        assert payments.started.is_set() and payments.events == []
        payments.released.set()
        wait_for(lambda: "charge kept running" in caplog.text)


def test_step_of_a_block_that_has_succeeded_does_not_wait(service, payments):
    payments.is_stuck = True

    @service.handler
    async def look_up() -> None:
        async with Saga():
            loser = payments.as_step()()
        await with_race(lambda: loser)

    with Embedded(None, service) as engine:
        engine.call(look_up)
        assert payments.started.is_set() and payments.events == []
        payments.released.set()


def test_saga_waits_for_the_job_of_a_task_that_it_stops(durable, service, payments):
    async def pay():
        await payments.as_step()()

    @service.handler
    async def buy() -> None:
        async with Saga() as saga:
            saga.undo(payments.refund)
            task = asyncio.create_task(pay())
            await asyncio.wait([task], timeout=_SOON_S)
            raise TerminalError("too slow")

    with pytest.raises(TerminalError, match="too slow"):
        _ = durable.run(buy).result
    assert payments.events == ["charged", "refunded"]


def test_synchronous_saga_waits_for_a_job(service, payments):
    charge, refund = payments.as_step(), sync.step(payments.refund.function)

    @service.handler
    def buy() -> None:
        with sync.Saga() as saga:
            saga.undo(refund)
            sync.wait(charge())

    with Embedded(None, service) as engine:
        payments.cancel(engine, buy)
    assert payments.events == ["charged", "refunded"]


def test_retry_in_a_saga_waits_for_the_job_of_the_previous_attempt(durable, service, payments):
    @step(timeout=_SOON_S, retry=Retry(tries=2, first=0.001))
    async def charge() -> None:
        payments.events.append("began")
        await payments.charge()

    @service.handler
    async def buy() -> None:
        async with Saga() as saga:
            saga.undo(payments.refund)
            await charge()

    with pytest.raises(TerminalError, match="failed 2 times"):
        _ = durable.run(buy).result
    assert payments.events == ["began", "charged", "began", "charged", "refunded"]


def test_cancellation_does_not_cut_short_the_wait_after_a_timeout(service, payments):
    payments.is_stuck = True
    timed_out = threading.Event()

    @step(timeout=_SOON_S, stop_grace=600)
    async def charge() -> None:
        try:
            await payments.charge()
        finally:
            timed_out.set()

    @service.handler
    async def buy() -> None:
        async with Saga() as saga:
            saga.undo(payments.refund)
            await charge()

    with Embedded(None, service) as engine:
        invocation = engine.send(buy)
        assert timed_out.wait(_WAIT_S)
        invocation.cancel()
        assert not payments.released.wait(_OVERTAKE_S)
        payments.released.set()
        with pytest.raises(TerminalError, match="cancel"):
            invocation.result()
    assert payments.events == ["charged", "refunded"]


@pytest.mark.parametrize("timeout", [None, 600])
@pytest.mark.parametrize("error", [None, ValueError])
def test_job_is_awaited_if_the_step_catches_its_cancellation(service, payments, error, timeout):
    @step(timeout=timeout)
    async def charge() -> None:
        with suppress(asyncio.CancelledError):
            await payments.charge()
        if error:
            raise error

    @service.handler
    async def buy() -> None:
        async with Saga() as saga:
            saga.undo(payments.refund)
            await charge()

    with Embedded(None, service) as engine:
        payments.cancel(engine, buy)
    assert payments.events == ["charged", "refunded"]


@pytest.mark.parametrize("is_shielded", [False, True])
def test_queued_job_is_awaited_unless_it_is_cancelled(service, payments, is_shielded):
    is_free = threading.Event()

    @step(stop_grace=600)
    async def charge() -> None:
        job = asyncio.get_running_loop().run_in_executor(executor, payments.block)
        payments.started.set()
        try:
            await (asyncio.shield(job) if is_shielded else job)
        finally:
            if is_shielded:
                asyncio.get_running_loop().call_later(_OVERTAKE_S, is_free.set)

    @service.handler
    async def buy() -> None:
        async with Saga() as saga:
            saga.undo(payments.refund)
            await charge()

    with ThreadPoolExecutor(1) as executor, Embedded(None, service) as engine:
        other_work = executor.submit(is_free.wait, _WAIT_S)
        payments.cancel(engine, buy)
        is_free.set()
    assert other_work.result()
    assert payments.events == ["charged"] * is_shielded + ["refunded"]


@pytest.mark.parametrize("timeout", [None, 600])
def test_job_that_outlasts_stop_grace_does_not_get_its_step_abandoned(
    service, payments, caplog, timeout
):
    payments.is_stuck = True

    @service.handler
    async def buy() -> None:
        async with Saga() as saga:
            saga.undo(payments.refund)
            await payments.as_step(stop_grace=0.5, timeout=timeout)()

    with Embedded(None, service) as engine:
        payments.cancel(engine, buy)
        wait_for(lambda: "charge kept running" in caplog.text)
    assert payments.events == ["refunded", "charged"]
    assert "abandoned" not in caplog.text


def test_time_is_skipped_while_an_awaited_job_waits_for_the_engine(durable, service, payments):
    client = durable.client

    @step
    async def book() -> None:
        payments.events.append("charged")

    @service.handler
    async def settle() -> None:
        await asyncio.sleep(300)
        await book()

    @step(timeout=_SOON_S, stop_grace=600, retry=_ONCE)
    async def charge() -> None:
        await asyncio.shield(asyncio.get_running_loop().run_in_executor(None, client.call, settle))

    @service.handler
    async def buy() -> None:
        async with Saga() as saga:
            saga.undo(payments.refund)
            await charge()

    durable.serve(service)
    with pytest.raises(TerminalError, match="took longer"):
        client.call(buy)
    assert payments.events == ["charged", "refunded"]


@pytest.mark.parametrize("ending", ["cancel", "kill"])
def test_next_call_of_a_key_waits_for_a_job(payments, ending):
    class Account(Object, elsewhere=True):
        @handler
        async def pay(self) -> None:
            await payments.as_step()()

        @handler
        async def refund(self) -> None:
            await payments.refund()

    with Embedded(None, Account) as engine:
        first = engine.send(Account("ada").pay)
        assert payments.started.wait(_WAIT_S)
        second = engine.send(Account("ada").refund)
        getattr(first, ending)()
        second.result()
    assert payments.events == ["charged", "refunded"]


def test_retry_waits_for_the_thread_of_an_attempt_that_timed_out():
    payments = Payments()

    @step(timeout=_SOON_S, retry=Retry(first=0.001))
    async def store() -> None:
        if not payments.started.is_set():
            await payments.charge()
        payments.events.append("retried")

    @Service("Uploads", elsewhere=True).handler
    async def save() -> None:
        await store()

    with Embedded(None, save.service) as engine:
        engine.call(save)
    assert payments.events == ["charged", "retried"]
