"""Handlers without ``await``."""

import asyncio
import threading
from pathlib import Path

import pytest
from tests.sdk.handler_runs import make, run
from tests.sdk.simulated_server import SimulatedServer
from tests.support.polling import until

import perdure
from perdure import Embedded, sync
from perdure.sdk.runtime import threads
from perdure.sdk.runtime.handler_attempt import THREAD_WAIT_MS
from perdure.sdk.runtime.loop import DurableLoop
from perdure.sdk.runtime.threads import wait

remote = perdure.Service("Remote", elsewhere=True)
elsewhere = sync.Service("Remote", elsewhere=True)


@remote.handler
async def double(number: int) -> int: ...


@elsewhere.handler
def triple(number: int) -> int: ...


def test_plain_handler_waits_and_replays() -> None:
    done = list[int]()
    names = set[str]()

    @perdure.step
    def note(number: int) -> int:
        done.append(number)
        return number

    @make
    def count() -> int:
        names.add(threading.current_thread().name)
        total = 0
        for number in range(3):
            total += wait(note(number)) + wait(double(number))
            wait(asyncio.sleep(1))
        return total + sum(wait(asyncio.gather(double(3), note(4))))

    for seed in range(10):
        done.clear()
        assert run(count, seed, cut=0.2).value.content == b"13"
        assert done == [0, 1, 2, 4]
    assert "MainThread" not in names


def test_thread_runs_only_after_the_loop_has_let_go(monkeypatch) -> None:
    woke, early = threading.Event(), list[bool]()
    leave = DurableLoop.__exit__

    def leave_slowly(loop, *error):
        if loop.is_paused:
            early.append(woke.wait(0.05))
        leave(loop, *error)

    @make
    def twice() -> int:
        woke.set()
        wait(clear_and_double())
        woke.set()
        return 1

    async def clear_and_double() -> int:
        woke.clear()
        return await double(1)

    monkeypatch.setattr(DurableLoop, "__exit__", leave_slowly)
    run(twice, cut=0, close=0)
    assert early == [False, False]


def test_words_without_await() -> None:
    undone = list[str]()

    @sync.step
    def note(text: str) -> str:
        undone.append(text)
        return text

    @make
    def work() -> list[int]:
        calls = [triple.start(number) for number in range(3)]
        sync.sleep(5)
        assert isinstance(sync.now().timestamp() + sync.rng().random(), float)
        assert note("one") == "one"
        try:
            with sync.Saga() as saga:
                saga.undo(note, "undone")
                raise sync.TerminalError("full")
        except sync.TerminalError:
            return [triple(7), *(call.result() for call in calls)]
        return []

    for seed in range(5):
        undone.clear()
        assert run(work, seed, cut=0.2).value.content == b"[7,0,1,2]"
        assert undone == ["one", "undone"]
    assert note("outside") == "outside"


def test_async_handler_is_not_blocked() -> None:
    @make
    async def block() -> int:
        return triple(1)

    @make
    async def start() -> int:
        return await triple.start(2)

    with pytest.raises(AssertionError, match=r"test_threads.py:\d+ in block would block"):
        run(block, cut=0)
    assert run(start).value.content == b"2"


def test_failures_and_cancellations_reach_the_thread() -> None:
    ended = list[str]()

    @make
    def fail() -> None:
        raise sync.TerminalError("sold out", code=409)

    @make
    def wait_long() -> None:
        try:
            sync.sleep(1e9)
        except asyncio.CancelledError:
            ended.append("cancelled")
            triple(1)
            raise

    assert run(fail).failure.code == 409
    assert run(wait_long, cancels=True).failure.code == 409
    assert set(ended) == {"cancelled"}


@pytest.mark.parametrize("is_lost", [True, False])
def test_thread_ends_with_its_attempt(is_lost: bool) -> None:
    """An attempt also ends after a second of waiting, so that its thread is free."""
    ended = list[str]()

    @make
    def wait_long() -> None:
        try:
            sync.sleep(1e9)
        finally:
            ended.append(threading.current_thread().name)

    async def work() -> None:
        server = SimulatedServer(wait_long.run, 1, cut=0, close=0)
        loop = asyncio.get_running_loop()
        loop.call_soon(server.advance)
        await until(lambda: len(server.journal) == 2)  # with the timer
        assert server.attempt is not None and server.attempt.threads == 1
        if is_lost:
            loop.call_soon(server.attempt.on_connection_lost)
        else:
            loop.call_soon(server.attempt.note_waiting, THREAD_WAIT_MS)
        await until(lambda: ended)
        await until(lambda: not threads.are_computing())
        assert server.is_paused is not is_lost

    asyncio.run(work())
    assert ended[0].startswith("perdure-handler")


@pytest.mark.slow
def test_objects_without_await(tmp_path: Path) -> None:
    """With state, a promise and a mapping, on a real engine."""
    hooks = list[str]()

    class Basket(sync.Object, elsewhere=True):
        total = sync.state(0)
        parts = sync.mapping(int)

        @sync.handler
        def add(self, name: str, count: int) -> int:
            self.total += count
            self.parts[name] = (self.parts.get(name) or 0) + count
            assert name in self.parts.keys()  # noqa: SIM118  # it is no dict
            return self.sum()

        @sync.handler(shared=True)
        def sum(self) -> int:
            return self.total

    class Order(sync.Workflow, elsewhere=True):
        approved = sync.promise(bool)

        @sync.handler
        def run(self, name: str) -> str:
            hook = sync.awakeable(str)
            hooks.append(hook.id)
            counts = [Basket("b").add.start(name, number) for number in (1, 2)]
            total = max(count.result() for count in counts)
            return f"{hook.result()} {self.approved.result()} {total} {Basket('b').sum()}"

        @sync.handler
        def approve(self) -> None:
            self.approved.resolve(True)

    async def work() -> None:
        async with Embedded(tmp_path, Basket, Order) as engine:
            running = asyncio.create_task(engine.call(Order("1").run, "tea"))
            await until(lambda: hooks)
            await engine.resolve(hooks[0], "yes")
            await engine.call(Order("1").approve)
            assert await running == "yes True 3 3"

    asyncio.run(work())
