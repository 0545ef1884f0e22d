"""``sys.exit()`` in a step's task fails that step. Any other exit still stops the event loop."""

import asyncio
import inspect
import signal
import sys
import weakref
from functools import partial

import anyio
import pytest
import uvloop

from perdure import Embedded, Retry, Service, StepFailed, TerminalError, current_step, step
from perdure.sdk.steps.runners import run_async
from perdure.testing import AsyncDurable

FAILURE = "step work failed once: SystemExit: 2"


@pytest.fixture(params=[asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def run(request):
    with asyncio.Runner(loop_factory=request.param) as runner:
        yield runner.run


def make_handler(function, **options):
    work = step(function, name="work", **{"retry": Retry(tries=1)} | options)

    @Service("Jobs", elsewhere=True).handler
    async def job() -> str:
        try:
            return await work()
        except StepFailed as error:
            return error.message

    return job


async def leave() -> None:
    await asyncio.sleep(0)
    sys.exit(2)


async def forever() -> None:
    await asyncio.Event().wait()


async def directly() -> str:
    await leave()


async def under_gather() -> str:
    await asyncio.gather(forever(), leave(), leave())


async def under_gather_of_one() -> str:
    await asyncio.gather(leave())


async def under_gather_that_returns_exceptions() -> str:
    await asyncio.gather(leave(), return_exceptions=True)


async def under_wait_for() -> str:
    await asyncio.wait_for(leave(), 600)


async def in_task_group() -> str:
    async with asyncio.TaskGroup() as group:
        group.create_task(forever())
        group.create_task(leave())


async def in_anyio_task_group() -> str:
    async with anyio.create_task_group() as group:
        group.start_soon(forever)
        group.start_soon(leave)


async def in_nested_task() -> str:
    await asyncio.shield(under_gather_of_one())


async def in_thread_of_task() -> str:
    await asyncio.gather(asyncio.to_thread(sys.exit, 2))


async def in_task_that_nothing_awaits() -> str:
    task = asyncio.create_task(leave())
    await forever()
    await task


async def in_task_that_is_cancelled() -> str:
    async def leave_when_cancelled() -> None:
        try:
            await forever()
        finally:
            sys.exit(2)

    task = asyncio.create_task(leave_when_cancelled())
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])


EXITS = [
    directly,
    under_gather,
    under_gather_that_returns_exceptions,
    under_wait_for,
    in_task_group,
    in_anyio_task_group,
    in_nested_task,
    in_thread_of_task,
    in_task_that_nothing_awaits,
    in_task_that_is_cancelled,
]


@pytest.mark.parametrize("function", EXITS)
def test_exit_is_raised_in_the_step_and_leaves_no_task_behind(run, function):
    async def main():
        with pytest.raises(SystemExit, match="2"):
            await run_async(function())
        assert not asyncio.current_task().cancelling()
        await asyncio.gather(
            *asyncio.all_tasks() - {asyncio.current_task()}, return_exceptions=True
        )

    run(main())


@pytest.mark.parametrize("timeout", [None, 600])
@pytest.mark.parametrize("function", EXITS)
def test_exit_fails_the_step(durable, function, timeout):
    assert durable.run(make_handler(function, timeout=timeout)).result == FAILURE


@pytest.mark.parametrize("function", [directly, under_gather])
def test_exit_fails_the_step_in_an_async_test(run, function):
    async def main():
        async with AsyncDurable() as durable:
            return (await durable.run(make_handler(function))).result

    assert run(main()) == FAILURE


@pytest.mark.slow
def test_exit_fails_the_step_in_an_embedded_worker(run):
    job = make_handler(under_gather)

    async def main():
        async with Embedded(None, job.service) as engine:
            return await engine.call(job)

    assert run(main()) == FAILURE


@pytest.mark.slow
def test_exit_fails_a_synchronous_step_that_uses_the_loop_of_its_worker(run):
    async def main():
        loop = asyncio.get_running_loop()

        def submit() -> str:
            return asyncio.run_coroutine_threadsafe(under_gather_of_one(), loop).result()

        job = make_handler(submit)
        async with Embedded(None, job.service) as engine:
            return await engine.call(job)

    assert run(main()) == FAILURE


@pytest.mark.parametrize("function", [under_gather, in_task_group])
def test_step_is_retried_after_an_exit(durable, function):
    async def succeed_later() -> str:
        if current_step().attempt < 3:
            await function()
        async with asyncio.timeout(600):
            return await asyncio.create_task(asyncio.sleep(0, "done"))

    assert durable.run(make_handler(succeed_later, retry=Retry(tries=3))).result == "done"


def test_tasks_that_a_failed_step_was_waiting_for_may_exit_too(run):
    has_failed, tasks = asyncio.Event(), []

    async def leave_later() -> None:
        await has_failed.wait()
        await under_gather_of_one()

    async def work() -> None:
        tasks.extend(map(asyncio.create_task, [leave(), leave_later()]))
        await asyncio.wait(tasks)

    async def main():
        await survive(work())
        has_failed.set()
        await asyncio.wait(tasks)
        assert all(task.cancelled() for task in tasks)

    run(main())


def test_exit_keeps_the_error_that_led_to_it(run):
    async def give_up() -> None:
        try:
            raise KeyError("token")
        except KeyError:
            sys.exit(2)

    async def work() -> None:
        await asyncio.gather(give_up())

    async def main():
        with pytest.raises(SystemExit) as raised:
            await run_async(work())
        assert isinstance(raised.value.__context__, KeyError)

    run(main())


def test_task_factory_of_the_program_is_still_used(run):
    wrapped = []

    def factory(loop, coro, **options):
        async def traced():
            return await coro

        wrapped.append(coro.__name__)
        return asyncio.Task(traced(), loop=loop, **options)

    async def work() -> None:
        asyncio.get_running_loop().set_task_factory(factory)
        await asyncio.gather(leave())

    async def main():
        with pytest.raises(SystemExit):
            await run_async(work())
        assert wrapped == ["leave"]

    run(main())


@pytest.mark.skipif(sys.version_info < (3, 12), reason="needs Python 3.12")
def test_exit_in_an_eager_task_leaves_no_cancellation_behind():
    async def leave_immediately() -> None:
        sys.exit(2)

    async def work() -> object:
        return asyncio.create_task(leave_immediately())

    async def main():
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        with pytest.raises(SystemExit):
            await run_async(work())
        return await asyncio.sleep(0, "continued")

    assert asyncio.run(main()) == "continued"


# --- What a step doesn't contain ------------------------------------------------------------------


def test_exit_after_the_step_has_ended_stops_the_loop(run):
    has_ended = asyncio.Event()

    async def watch() -> None:
        await has_ended.wait()
        sys.exit(2)

    async def start_watching() -> object:
        return asyncio.create_task(watch())

    async def another_step() -> None:
        has_ended.set()
        await forever()

    tasks = []

    async def main():
        await survive(under_gather())  # an earlier attempt
        tasks.append(await run_async(start_watching()))
        await run_async(another_step())

    with pytest.raises(SystemExit):
        run(main())
    assert isinstance(tasks[0].exception(), SystemExit)


def test_exit_in_a_callback_stops_the_loop(run):
    async def work() -> None:
        asyncio.get_running_loop().call_soon(sys.exit, 2)
        await forever()

    with pytest.raises(SystemExit):
        run(survive(work()))


async def survive(work) -> None:
    """Runs a step and, like a worker, continues if it fails."""
    with pytest.raises(SystemExit):
        await run_async(work)


def exit_with(code, number, frame):
    signal.signal(number, signal.SIG_DFL)
    sys.exit(code)


@pytest.mark.parametrize("on_signal", [lambda *_: sys.exit(2), partial(exit_with, 2)])
def test_signal_handler_that_interrupts_a_task_stops_the_loop(run, on_signal):
    tasks = []

    async def be_interrupted() -> None:
        signal.raise_signal(signal.SIGUSR1)

    async def work() -> None:
        tasks.append(asyncio.create_task(be_interrupted()))
        await forever()

    previous = signal.signal(signal.SIGUSR1, on_signal)
    try:
        with pytest.raises(SystemExit):
            run(survive(work()))
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert isinstance(tasks[0].exception(), SystemExit)


def test_step_can_catch_an_exit_inside_a_task(durable):
    async def convert() -> str:
        try:
            await leave()
        except SystemExit as exit:
            return f"code {exit.code}"

    async def work() -> str:
        return await asyncio.create_task(convert())

    assert durable.run(make_handler(work)).result == "code 2"


def test_synchronous_step_can_catch_an_exit_from_its_own_loop(durable):
    def work() -> str:
        try:
            return asyncio.run(under_gather_of_one())
        except SystemExit as exit:
            return f"code {exit.code}"

    assert durable.run(make_handler(work)).result == "code 2"


def test_tasks_of_a_step_behave_as_usual(run):
    async def refuse() -> None:
        raise TerminalError("sold out")

    async def work() -> None:
        task = asyncio.create_task(forever(), name="waiter")
        assert inspect.getcoroutinestate(task.get_coro()) == "CORO_CREATED"
        assert "name='waiter' coro=<forever() running at" in repr(task)
        task.cancel()  # Python would warn if its coroutine were never awaited
        results = await asyncio.gather(task, refuse(), asyncio.sleep(0, 1), return_exceptions=True)
        assert [*map(type, results)] == [asyncio.CancelledError, TerminalError, int]
        with pytest.raises(TypeError, match="a coroutine was expected"):
            await asyncio.create_task(forever)

    run(run_async(work()))


def test_coroutine_of_a_task_can_be_weakly_referenced(run):
    async def work() -> None:
        task = asyncio.create_task(asyncio.sleep(0))
        assert weakref.ref(task.get_coro())() is task.get_coro()
        await task

    run(run_async(work()))
