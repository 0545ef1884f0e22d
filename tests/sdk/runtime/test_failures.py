"""What ends a handler or step for good, what is tried again, and what both say about it."""

import asyncio
import gc
import logging
import socket
import sys
import traceback
from collections.abc import Callable
from typing import Any

import anyio
import httpx
import pytest
from tests.sdk.handler_runs import SoldOut, make, run
from tests.sdk.simulated_server import SimulatedServer

from perdure import Retry, RetryLater, Saga, Service, TerminalError, step
from perdure.proto.frames import MessageType
from perdure.sdk.api import sagas
from perdure.sdk.runtime.causes import find_fault

undone = list[str]()


@step
def cancel(name: str) -> None:
    undone.append(name)


@step(retry=Retry(first=0.001), final=(LookupError,))
async def take(error: Exception) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(_raise(error))


async def _raise(error: BaseException) -> None:
    raise error


async def _refuse(name: str = "tea") -> None:
    await take(SoldOut(f"no {name}", left=0))


async def _in_groups() -> None:
    async with asyncio.TaskGroup() as outer, asyncio.TaskGroup() as inner:
        outer.create_task(asyncio.sleep(60))
        inner.create_task(_refuse())
        inner.create_task(asyncio.sleep(60))


async def _in_a_group_of_anyio() -> None:
    async with anyio.create_task_group() as group:
        group.start_soon(_refuse)
        group.start_soon(anyio.sleep, 60)


async def _as_a_cause() -> None:
    try:
        await _in_groups()
    except ExceptionGroup as error:
        raise ConnectionError("the library failed") from error


async def _both() -> None:
    results = await asyncio.gather(_refuse(), _refuse("milk"), return_exceptions=True)
    raise BaseExceptionGroup("two", [asyncio.CancelledError(), *results])  # type: ignore[list-item]


async def _timeout() -> None:
    async with asyncio.timeout(5):
        await asyncio.Event().wait()


async def _timeout_in_a_group() -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.wait_for(asyncio.Event().wait(), 5))


async def _timeout_of_anyio() -> None:
    with anyio.fail_after(5):
        await asyncio.Event().wait()


async def _own_timeout() -> None:
    with anyio.move_on_after(5):
        return await asyncio.Event().wait()
    raise TimeoutError("not paid in time")


async def _overdraw() -> None:
    raise ArithmeticError("no money")


async def _declared() -> None:
    await take(KeyError("tea"))


@pytest.mark.parametrize(
    ("fail", "said"),
    [
        (_in_groups, "no tea"),
        (_in_a_group_of_anyio, "no tea"),
        (_as_a_cause, "no tea"),
        (_both, "no tea"),
        (_timeout, "TimeoutError: it took longer than allowed"),
        (_timeout_in_a_group, "TimeoutError: it took longer than allowed"),
        (_timeout_of_anyio, "TimeoutError: it took longer than allowed"),
        (_own_timeout, "TimeoutError: not paid in time"),
        (_declared, "KeyError: 'tea'"),
    ],
)
def test_error_that_each_replay_repeats_is_a_result(fail: Callable[..., Any], said: str) -> None:
    @make
    async def travel() -> None:
        async with Saga() as saga:
            saga.undo(cancel, "flight")
            await fail()

    for seed in range(5):
        undone.clear()
        assert run(travel, seed, cut=0.2).failure.message == said
        assert undone == ["flight"]


@pytest.mark.parametrize("fail", [_refuse, _own_timeout, _overdraw])
def test_group_with_a_fault_is_tried_again_and_names_it(fail: Callable[..., Any]) -> None:
    async def tidy_up() -> None:
        try:
            await asyncio.sleep(60)
        finally:
            raise KeyError("custmer")

    @Service("Travel", elsewhere=True).handler(final=ArithmeticError)
    async def main() -> None:
        async with Saga() as saga, asyncio.TaskGroup() as group:
            saga.undo(cancel, "flight")
            group.create_task(fail())
            group.create_task(tidy_up())

    undone.clear()
    with pytest.raises(AssertionError, match=r"^KeyError: 'custmer' \(test_failures.py:\d+ in tid"):
        run(main, cut=0, close=0)
    assert not undone


def test_abandoned_handler_does_not_compensate_in_another_invocation() -> None:
    async def abandoned() -> None:
        async with Saga() as saga:
            saga.undo(cancel, "flight")
            await asyncio.sleep(0)

    @make
    async def bystander() -> None:
        coroutine = abandoned()
        coroutine.send(None)
        coroutine.close()  # as the garbage collector would
        await asyncio.Event().wait()

    # The cancellation has arrived, but the handler hasn't seen it yet.
    server = SimulatedServer(bystander.run, 1, cut=0, close=0)
    server.cancel()
    server.journal.append(server.due.pop())
    undone.clear()
    asyncio.run(server.run_on_loop())
    assert not undone
    # The saga was opened in this invocation, so it is reported here.
    (step,) = [payload for kind, payload in server.journal if kind == MessageType.RUN_COMMAND]
    assert b"saga incomplete" in step


def test_timeout_of_a_socket_may_heal() -> None:
    silent, other = socket.socketpair()
    silent.settimeout(0.001)

    @make
    def main() -> None:
        silent.recv(1)

    with silent, other, pytest.raises(AssertionError, match=r"^TimeoutError: timed out"):
        run(main, cut=0, close=0)


def test_fault_that_causes_itself_is_found() -> None:
    fault = ValueError("once")
    fault.__cause__ = fault
    with pytest.raises(AssertionError, match=r"^ValueError: once"):
        run(make(lambda: _raise(fault)), cut=0, close=0)


def test_root_of_a_fault_is_named_with_its_line() -> None:
    async def find() -> None:
        {}["custmer"]

    @make
    async def main() -> None:
        try:
            async with anyio.create_task_group() as group:
                group.start_soon(find)
        except* KeyError as error:
            raise ConnectionError("the library failed") from error

    said = r"failed \(.* in main\), caused by KeyError: 'custmer' \(test_failures.py:\d+ in find\)"
    with pytest.raises(AssertionError, match=said):
        run(main, cut=0, close=0)


def test_wish_for_a_later_retry_counts_within_a_group() -> None:
    wish = ExceptionGroup("one", [RetryLater(60, "not yet")])
    assert find_fault(wish) is wish.exceptions[0]
    with pytest.raises(AssertionError, match=r"^not yet"):
        run(make(lambda: _raise(wish)), cut=0, close=0)


async def _ask_httpx() -> None:
    async with httpx.AsyncClient() as client:
        await client.get("http://127.0.0.1:0/")


async def _ask_by_name() -> None:
    async with httpx.AsyncClient() as client:
        await client.get("http://localhost:0/")


async def _hide() -> None:
    try:
        await asyncio.open_connection("127.0.0.1", 0)
    except Exception:
        raise ConnectionError("no connection")  # noqa: B904


async def _cancel_the_caller() -> None:
    try:
        await asyncio.open_connection("127.0.0.1", 0)
    except Exception:
        raise asyncio.CancelledError from None


@pytest.mark.parametrize("ask", [_ask_httpx, _ask_by_name, _hide, _cancel_the_caller])
def test_library_that_uses_the_network_in_a_handler_is_named(ask: Callable[..., Any]) -> None:
    line = r"test_failures.py:\d+ in " + ask.__name__
    with pytest.raises(AssertionError, match=line + r" uses loop\.\w+, .* function with @step"):
        run(make(ask), cut=0, close=0)


def test_each_cause_is_logged_once_with_its_exception(caplog: pytest.LogCaptureFixture) -> None:
    causes: list[Exception] = [KeyError("a"), KeyError("b"), OSError("c"), RetryLater(0.001, "d")]

    @step(retry=Retry(first=0.001))
    def work() -> None:
        if causes:
            raise causes.pop(0)

    @make
    async def main() -> None:
        await work()
        total: dict[str, int] = {}
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.to_thread(total.get))

    for level in (logging.ERROR, logging.WARNING):  # of the first attempt, and of the next one
        with pytest.raises(AssertionError, match="needs a thread for get"):
            run(main, cut=0, close=0)
        *tries, last = caplog.records
        assert (last.levelno, bool(last.exc_info)) == (level, level == logging.ERROR)
        if tries:
            assert [record.levelname for record in tries] == [
                "WARNING",
                "ERROR",
                "ERROR",
                "WARNING",
            ]
            assert [bool(record.exc_info) for record in tries] == [False, True, True, False]
        if last.exc_info:
            text = "".join(traceback.format_exception(*last.exc_info))
            assert "in main" in text and "sdk/api/handlers.py" not in text
        caplog.clear()


def test_long_failure_is_logged_less_and_less(caplog: pytest.LogCaptureFixture) -> None:
    failures = [OSError("down") for _ in range(17)]

    @step(retry=Retry(first=0.001, longest=0.001))
    def ask() -> None:
        if failures:
            raise failures.pop()

    run(make(lambda: ask()), cut=0, close=0)
    levels = [record.levelname for record in caplog.records]
    assert levels == ["WARNING", "ERROR", *["WARNING"] * 4]  # tries 1, 2, 3, 5, 9 and 17


def test_last_try_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    @step(retry=Retry(tries=1))
    def give_up() -> None:
        raise KeyError("custmer")

    assert "failed once: KeyError" in run(make(lambda: give_up())).failure.message
    (record,) = caplog.records
    assert record.levelname == "ERROR" and record.exc_info
    assert "failed and won't be retried: KeyError: 'custmer'" in record.getMessage()


def test_task_groups_end_quietly_with_the_attempt(caplog: pytest.LogCaptureFixture) -> None:
    @make
    async def main() -> None:
        async with anyio.create_task_group() as group:
            group.start_soon(anyio.sleep, 60)
            group.start_soon(anyio.sleep, 90)

    for seed in range(10):
        run(main, seed, cut=0.4, close=0.4)
    gc.collect()
    assert caplog.messages == []


def test_task_cannot_end_the_process() -> None:
    async def leave() -> None:
        sys.exit(3)

    @make
    async def main() -> None:
        await asyncio.gather(leave())

    with pytest.raises(AssertionError, match="the handler tried to exit the process"):
        run(main, cut=0, close=0)


def test_handler_that_cancels_itself_says_so() -> None:
    @make
    async def main() -> None:
        task = asyncio.create_task(asyncio.sleep(60))
        await asyncio.sleep(0)
        task.cancel()
        await task

    assert run(main).failure.message == "cancelled by its own code"
    assert run(make(lambda: asyncio.sleep(60)), cancels=True).failure.message == "cancelled"


def test_journal_of_a_saga_that_undid_nothing_fits(monkeypatch: pytest.MonkeyPatch) -> None:
    @make
    async def main() -> str:
        try:
            async with Saga() as saga:
                saga.undo(cancel, "flight")
                await _in_groups()
        except* TerminalError:
            logging.getLogger("test").info("no tea")
        await cancel("order")
        return "nothing"

    undone.clear()
    earlier = SimulatedServer(main.run, 1, cut=0)
    with monkeypatch.context() as patch:  # as in earlier versions
        patch.setattr(sagas, "_is_final", lambda error: isinstance(error, TerminalError))
        asyncio.run(earlier.run_on_loop())
    assert undone == ["order"]
    now = SimulatedServer(main.run, 1, cut=0)
    now.journal = [entry for entry in earlier.journal if entry[0] != MessageType.OUTPUT_COMMAND]
    asyncio.run(now.run_on_loop())
    assert undone == ["order"]
    run(main, cut=0)
    assert undone == ["order", "flight", "order"]


@step(final=(LookupError,))
def fail_with_a_page(kind: type[Exception]) -> None:
    raise kind("<html>" * 7_000_000)


@make
async def ask() -> None:
    await fail_with_a_page(KeyError)


@make
async def ask_wrongly() -> None:
    raise ValueError("<html>" * 7_000_000)


@pytest.mark.long
def test_text_of_an_error_is_cut() -> None:
    """The server would refuse the message otherwise, and each try would end the same way."""
    failure = run(ask, cut=0, close=0).failure.message
    assert failure.endswith(" characters)") and len(failure) < 2_000_000
    with pytest.raises(AssertionError) as fault:
        run(ask_wrongly, cut=0, close=0)
    assert str(fault.value).endswith(" characters)") and len(str(fault.value)) < 2_000_000


class Panic(BaseException):
    """As libraries in Rust raise them: it derives from no ``Exception``."""


class Unclear(Exception):
    def __str__(self) -> str:
        return self.order  # which ``__init__`` has forgotten


class Unsaid(TerminalError):
    def __str__(self) -> str:
        raise LookupError


UNUSUAL = [Panic("broken"), Unclear(), OSError("no file tea\udcff")]


@pytest.fixture
def unlogged(caplog: pytest.LogCaptureFixture) -> None:
    """Captures no logs: the processes of pytest can't send each other text that isn't Unicode."""
    caplog.set_level(logging.CRITICAL + 1, "perdure.handlers")


@pytest.mark.usefixtures("unlogged")
@pytest.mark.parametrize("error", UNUSUAL, ids=repr)
@pytest.mark.parametrize("options", [{}, {"thread": False}], ids=["thread", "quick"])
def test_step_is_tried_again_after_any_error(error: BaseException, options: Any) -> None:
    errors = [error]

    @step(retry=Retry(first=0.001), **options)
    def work() -> int:
        if errors:
            raise errors.pop()
        return 5

    assert run(make(lambda: work()), cut=0, close=0).value.content == b"5"


@pytest.mark.usefixtures("unlogged")
@pytest.mark.parametrize("error", UNUSUAL, ids=repr)
def test_handler_names_any_error(error: BaseException) -> None:
    with pytest.raises(AssertionError, match=rf"{type(error).__name__}: .*test_failures.py:\d+"):
        run(make(lambda: _raise(error)), cut=0, close=0)


@pytest.mark.usefixtures("unlogged")
def test_result_whose_text_fails_is_a_result() -> None:
    texts = {Unsaid(): "LookupError", TerminalError("tea\udcff"): r"tea\udcff"}

    @make
    async def main(at: int = 0) -> None:
        raise [*texts][at]

    for at, text in enumerate(texts.values()):
        assert text in run(main, cut=0, close=0, input=b"%d" % at).failure.message


def test_line_of_an_error_without_text_is_named() -> None:
    @make
    async def main() -> int:
        return next(iter(()))

    with pytest.raises(AssertionError, match=r"caused by StopIteration .*:\d+ in main"):
        run(main, cut=0, close=0)
