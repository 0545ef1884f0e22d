"""``current_step()`` in threads that a step uses, and in threads that only share its process."""

import threading
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.pool import ThreadPool

from tests.sdk.handler_runs import make, run

from perdure import OutsideStep, current_step, step, sync
from perdure.sdk.runtime.logs import invocation_id
from perdure.sdk.steps.current_step import executing


def find_step():
    try:
        return current_step()
    except OutsideStep as error:
        return error


def in_thread(function):
    results = []
    thread = threading.Thread(target=lambda: results.append(function()))
    thread.start()
    thread.join()
    return results[0]


def run_as_step(function):
    results = []

    @step
    def work() -> None:
        results.append(function())

    @make
    async def call() -> None:
        await work()

    run(call, cut=0)
    return results[0]


def test_shared_pool_sees_the_step_that_submitted_each_job():
    with ThreadPoolExecutor(1) as pool:
        for _ in range(2):
            assert run_as_step(lambda: pool.submit(find_step).result() is current_step())
        assert run_as_step(lambda: pool.submit(invocation_id.get).result())
        assert pool.submit(find_step).result().invocation_id == ""


def test_other_threads_of_a_step_are_refused():
    assert "pass `this`" in str(run_as_step(lambda: in_thread(find_step)))
    with ThreadPool(1) as pool:
        assert isinstance(run_as_step(lambda: pool.apply(find_step)), OutsideStep)


def test_direct_call_keeps_the_stand_in_while_other_steps_run():
    @sync.step
    def upload() -> bool:
        with ThreadPoolExecutor(1) as pool:
            return current_step() is pool.submit(find_step).result() is in_thread(find_step)

    executing.add("another step")
    try:
        assert in_thread(upload)
    finally:
        executing.discard("another step")
