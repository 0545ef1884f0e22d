"""Simulated and real threads, clocks and random numbers behave the same."""

import asyncio
import random
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

import pytest
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.ports import SimClock, SimEntropy, SimExecutor

from perdure.core.clock import Clock, SystemClock
from perdure.core.entropy import Entropy, SystemEntropy
from perdure.core.executor import Executor, SingleThreadExecutor, run_in_executor

Body = Callable[[Executor], Coroutine[Any, Any, None]]
Runner = Callable[[Body], None]


def _on_a_thread(body: Body) -> None:
    async def main() -> None:
        await body(SingleThreadExecutor("test"))

    asyncio.run(main())


def _simulated(body: Body) -> None:
    async def main(loop: SimLoop) -> None:
        await body(SimExecutor(random.Random(1), delay_ms_max=5))

    run(1, main)


@pytest.fixture(params=[_on_a_thread, _simulated])
def runner(request: pytest.FixtureRequest) -> Runner:
    found: Runner = request.param
    return found


def test_jobs_run_in_order_and_report_in_order(runner: Runner) -> None:
    async def body(make_thread: Executor) -> None:
        ran: list[int] = []
        reported: list[int] = []
        all_reported = asyncio.Event()

        def done(number: int) -> None:
            reported.append(number)
            if len(reported) == 20:
                all_reported.set()

        def fail(failure: BaseException) -> None:
            raise failure

        def job(number: int) -> int:
            ran.append(number)
            return number

        for number in range(20):
            make_thread.submit(partial(job, number), done, fail)
        assert reported == []
        await all_reported.wait()
        assert ran == reported == list(range(20))
        make_thread.close()

    runner(body)


def test_exceptions_of_jobs_are_reported(runner: Runner) -> None:
    class _Bug(BaseException):
        pass

    async def body(make_thread: Executor) -> None:
        def fail(error: BaseException) -> None:
            raise error

        for error in (OSError("disk"), _Bug()):
            with pytest.raises(type(error)):
                await run_in_executor(make_thread, partial(fail, error))
        assert await run_in_executor(make_thread, lambda: 7) == 7
        make_thread.close()

    runner(body)


def test_close_runs_submitted_jobs(runner: Runner) -> None:
    async def body(make_thread: Executor) -> None:
        ran: list[int] = []
        for number in range(5):
            make_thread.submit(partial(ran.append, number), lambda _: None, lambda _: None)
        make_thread.close()
        assert ran == list(range(5))

    runner(body)


def test_clocks_only_move_forward() -> None:
    def check(clock: Clock, wait: Callable[[], None]) -> None:
        wall, monotonic = clock.now_ms(), clock.monotonic()
        wait()
        assert clock.monotonic() > monotonic
        assert clock.now_ms() >= wall

    def work() -> None:
        assert sum(range(100_000)) > 0

    check(SystemClock(), work)

    async def main(loop: SimLoop) -> None:
        clock = SimClock(loop, offset_ms=5)
        before = clock.now_ms()
        await asyncio.sleep(2.5)
        assert clock.now_ms() - before == 2500
        clock.spent += 1
        check(clock, lambda: setattr(clock, "spent", clock.spent + 0.1))

    run(1, main)


@pytest.mark.parametrize("entropy", [SystemEntropy(), SimEntropy(random.Random(1))])
def test_random_numbers_cover_their_range(entropy: Entropy) -> None:
    drawn = [entropy.bits(9) for _ in range(2_000)]
    assert 0 <= min(drawn) < 64
    assert 448 <= max(drawn) < 512
    jitters = [entropy.jitter(2.0) for _ in range(200)]
    assert 0 <= min(jitters) < 0.5 < 1.5 < max(jitters) < 2.0
