"""The garbage collector can run finalizers at any point in a handler's turn."""

import asyncio
import gc
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest

from perdure import Service, step, sync
from perdure.sdk.runtime import finalizers, loop
from perdure.sdk.runtime.handler_attempt import is_in_handler

pytestmark = pytest.mark.usefixtures("in_real_processes")


class Client:
    """Closes itself on the running loop, like the clients of OpenAI and Anthropic."""

    def __init__(self, closed_in_handler):
        self.closed_in_handler = closed_in_handler

    def __del__(self):
        asyncio.get_running_loop().create_task(self.aclose())

    async def aclose(self):
        self.closed_in_handler.append(is_in_handler())


def collect(objects):
    """Moves the contents of a list into a reference cycle, and has the collector free them."""
    if objects:
        cycle = [objects.pop()]
        cycle.append(cycle)
        del cycle
        gc.collect()


@pytest.fixture(params=["task creation", "suspension"])
def garbage(request, monkeypatch):
    """A list whose contents are collected while the loop is working on its table of tasks."""
    objects, numbers, interrupt = [], loop._process_numbers, loop.interrupt
    if request.param == "task creation":
        numbered = iter(lambda: collect(objects) or next(numbers), None)
        monkeypatch.setattr(loop, "_process_numbers", numbered)
    else:
        monkeypatch.setattr(loop, "interrupt", lambda waiter: collect(objects) or interrupt(waiter))
    return objects


def run_after(durable, prepare):
    service = Service("Shouter", elsewhere=True)

    @service.handler
    async def shout() -> str:
        await prepare()
        return await asyncio.create_task(step(str.upper)("tea"))

    durable.serve(service, replay="each")
    return durable.run(shout).result


def test_unrelated_client_is_closed_outside_the_handler(durable, garbage):
    closed_in_handler = []
    clients = [Client(closed_in_handler)]

    async def drop_client():
        if clients:
            garbage.append(clients.pop())

    assert run_after(durable, drop_client) == "TEA"
    assert closed_in_handler == [False]


def test_abandoned_generator_does_not_strand_its_handler(durable, garbage):
    async def count():
        yield 1

    async def abandon_generator():
        garbage.append(count())
        await anext(garbage[-1])

    assert run_after(durable, abandon_generator) == "TEA"


class Witness:
    """Garbage that records which loop is running when it is collected."""

    def __init__(self, loops):
        self.loops = loops

    def __del__(self):
        self.loops.append(asyncio._get_running_loop())


def check_collection(*more_garbage):
    """Asserts that a collection hides the handler's loop, and returns the loop shown instead."""
    own, loops = asyncio.get_running_loop(), []
    collect([(Witness(loops), [each() for each in more_garbage])])
    assert asyncio._get_running_loop() is own
    assert not isinstance(loops[0], loop.DurableLoop)
    return loops[0]


def run_handler(durable, function):
    service = Service("Collector", elsewhere=True)
    handler = service.handler(name="run")(function)
    durable.serve(service, replay="never")
    return durable.run(handler).result


def new_loop():
    return loop.DurableLoop(None)


def is_installed():
    return finalizers._callback in gc.callbacks


@pytest.fixture(autouse=True)
def other_callbacks():
    """Checks that a test leaves no copy of the callback, and restores those of pytest's plugins."""
    callbacks = [*gc.callbacks]
    yield
    assert not is_installed()
    gc.callbacks[:] = callbacks


def test_callback_is_absent_while_an_async_handler_waits(durable):
    async def handler() -> list[bool]:
        assert check_collection() is durable.loop
        return [is_installed(), await step(thread=False)(is_installed)(), is_installed()]

    assert run_handler(durable, handler) == [True, False, True]


def test_callback_is_absent_while_a_synchronous_handler_waits(durable):
    def handler() -> list[bool]:
        assert check_collection() is None
        seen = [is_installed(), sync.step(thread=False)(is_installed)(), is_installed()]
        assert check_collection() is None
        return seen

    assert run_handler(durable, handler) == [True, False, True]


@step(process=True)
def count_callbacks() -> int:
    return len(gc.callbacks)


@pytest.mark.long
def test_process_of_a_step_has_no_callback(durable):
    async def handler() -> int:
        return await count_callbacks()

    assert run_handler(durable, handler) == 0


def test_nested_entries_restore_each_loop():
    first, second = new_loop(), new_loop()
    with first:
        for inner in (first, second):
            with inner:
                check_collection()
            check_collection()
        with first.hidden():
            gc.collect()
            assert not is_in_handler()


class Action:
    """Garbage that calls a function when it is collected."""

    def __init__(self, function):
        self.function = function

    def __del__(self):
        self.function()


def test_finalizer_can_enter_a_loop():
    def enter():
        with new_loop():
            pass

    with new_loop():
        check_collection(lambda: Action(enter))


@pytest.mark.parametrize("is_in_own_handler", [False, True])
@pytest.mark.parametrize("change", ["enter", "exit"])
def test_another_thread_enters_or_exits_during_a_collection(change, is_in_own_handler):
    other = new_loop()
    with ThreadPoolExecutor(1) as thread, new_loop() if is_in_own_handler else nullcontext():
        own = asyncio._get_running_loop()
        calls = {"enter": other.__enter__, "exit": other.__exit__}
        for name, call in calls.items():
            if name == change:
                collect([Action(lambda call=call: thread.submit(call).result())])
            else:
                thread.submit(call).result()
            assert asyncio._get_running_loop() is own
            expected = other if name == "enter" else None
            assert thread.submit(asyncio._get_running_loop).result() is expected
            if is_in_own_handler:
                check_collection()


@pytest.mark.parametrize("last_phase", ["start", "stop"])
def test_another_callback_removes_itself(last_phase):
    def callback(phase, _):
        if phase == last_phase:
            gc.callbacks.remove(callback)

    gc.collect()  # so that no automatic collection comes first
    gc.callbacks.append(callback)
    with new_loop():
        check_collection()


def test_program_clears_the_callbacks():
    with new_loop():
        gc.callbacks.clear()
    with new_loop():
        check_collection()


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_fork_does_not_inherit_the_callback():
    with new_loop():
        if (pid := os.fork()) == 0:
            os._exit(is_installed())
        assert is_installed()
    assert os.waitpid(pid, 0)[1] == 0


EMBEDDING = """
import asyncio, ctypes, functools, gc, signal, threading
from perdure import Embedded, Service

service, entered, finished = Service("Busy"), threading.Event(), threading.Event()

def collect_with_signals():
    for number in (signal.SIGINT, signal.SIGALRM):
        signal.signal(number, signal.default_int_handler)

        class Garbage:
            # Unlike `os.kill`, this leaves the signal pending until Python code runs again.
            __del__ = staticmethod(functools.partial(ctypes.CDLL(None)["raise"], number))

        cycle = [Garbage()]
        cycle.append(cycle)
        try:
            del cycle
            gc.collect()
            print("swallowed")
        except KeyboardInterrupt:
            print("delivered")

@service.handler
async def on_loop() -> None:
    collect_with_signals()

@service.handler
def in_thread() -> None:
    entered.set()
    finished.wait()

async def main():
    async with Embedded(None, service) as client:
        await client.call(on_loop)
        collect_with_signals()
        await client.send(in_thread)
        await asyncio.to_thread(entered.wait)
        collect_with_signals()
        finished.set()

asyncio.run(main())
"""


@pytest.mark.long
def test_signals_are_delivered_in_after_and_alongside_a_handler():
    output = subprocess.check_output([sys.executable, "-c", EMBEDDING], text=True, timeout=60)
    assert output.split() == ["delivered"] * 6
