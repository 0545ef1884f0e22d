"""Middleware around handlers and steps."""

import asyncio
import os
import sqlite3
import threading
import time
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import wraps

import pytest
from tests.sdk.handler_runs import make, run
from tests.sdk.simulated_server import SimulatedServer

from perdure import (
    OutsideHandler,
    Retry,
    Service,
    StepFailed,
    TerminalError,
    continue_as_new,
    create_step_table,
    current_step,
    handler_middleware,
    now,
    signal,
    step,
    step_middleware,
    sync,
)
from perdure.sdk.api import middleware
from perdure.testing import Stuck

pytestmark = pytest.mark.usefixtures("in_real_processes")

TWICE = Retry(tries=2, first=0.01)
scope = ContextVar("scope", default="")


@pytest.fixture(autouse=True)
def seen():
    """What the outermost middleware has seen: the step, outcome, error and ``is_final``."""
    found = []

    @handler_middleware
    @step_middleware
    def record(attempt):
        error, token = None, scope.set(attempt.step or attempt.handler)
        try:
            yield
        except BaseException as raised:
            error = type(raised)
            raise
        finally:
            scope.reset(token)  # this fails in any other context
            if attempt.outcome != "checked":
                found.append((attempt.step, attempt.outcome, error, attempt.is_final))

    yield found
    middleware.around_handlers.clear()
    middleware.around_steps.clear()


def plain_wrapper(function):
    return wraps(function)(lambda: function())


def read_scope() -> str:
    return scope.get()


async def read_scope_later() -> str:
    await asyncio.sleep(0)
    return scope.get()


def test_suspension_is_not_an_error_and_one_attempt_is_final(durable, seen):
    replays = []

    @handler_middleware
    def note(attempt):
        replays.append(attempt.is_replay)
        yield

    @make
    async def buy() -> str:
        await step(read_scope)()
        await asyncio.sleep(3600)
        return scope.get()

    durable.serve(buy.service, replay="each")
    assert durable.run(buy).result == "buy"
    assert seen.pop() == ("", "succeeded", None, True)
    assert seen.count(("read_scope", "succeeded", None, False)) == 1
    assert {each for each in seen if not each[0]} == {("", "suspended", None, False)}
    assert replays[0] is False and all(replays[1:])


def test_handler_that_swallows_its_suspension_has_not_succeeded(durable, seen):
    @make
    async def buy() -> None:
        with suppress(BaseException):
            await asyncio.sleep(3600)

    durable.serve(buy.service, replay="each")
    durable.run(buy)
    assert [each[1] for each in seen] == ["suspended", "succeeded"]


def test_retry_and_terminal_error(durable, seen):
    errors = [TerminalError("sold out"), KeyError()]

    @make
    async def buy() -> None:
        raise errors.pop()

    durable.serve(buy.service, replay="never")
    with pytest.raises(TerminalError, match="sold out"):
        _ = durable.run(buy).result
    assert seen == [("", "failed", KeyError, False), ("", "failed", TerminalError, True)]


def test_cancellation(durable, seen):
    @make
    async def buy() -> None:
        await signal("paid", int)

    durable.start(buy).cancel()
    assert seen[-1] == ("", "cancelled", asyncio.CancelledError, True)


def test_only_the_last_run_is_final(durable, seen):
    @make
    async def count(left: int) -> None:
        if left:
            continue_as_new(left - 1)

    durable.run(count, 2)
    assert seen == [*[("", "continued", None, False)] * 2, ("", "succeeded", None, True)]


def test_lost_connections_are_not_errors(seen):
    @make
    async def buy() -> None:
        for _ in range(5):
            await asyncio.sleep(1)

    run(buy, cut=0.3)
    assert seen.pop() == ("", "succeeded", None, True)
    assert set(seen) == {("", "suspended", None, False)}


def test_synchronous_handler(durable, seen):
    shop = sync.Service("SyncShop", elsewhere=True)

    @shop.handler
    def buy() -> list[str]:
        sync.sleep(3600)
        return [scope.get(), sync.step(read_scope)()]

    durable.serve(shop, replay="each")
    assert durable.run(buy).result == ["buy", "read_scope"]
    assert [each for each in seen if each[2] or each[3]] == [("", "succeeded", None, True)]


@pytest.mark.slow
@pytest.mark.parametrize("thread", [True, False])
@pytest.mark.parametrize("timeout", [None, 60])
@pytest.mark.parametrize(
    "function", [read_scope, read_scope_later, plain_wrapper(read_scope_later)]
)
def test_every_kind_of_step(durable, seen, function, thread, timeout):
    @make
    async def buy() -> str:
        return await step(function, name="read", thread=thread, timeout=timeout)()

    assert durable.run(buy).result == "read"
    assert [each for each in seen if each[0]] == [("read", "succeeded", None, False)]


def test_step_middleware_shares_the_thread_of_the_step(durable):
    local = threading.local()

    @step_middleware
    def connect(attempt):
        local.value = current_step().attempt
        yield

    @make
    async def buy() -> int:
        return await step(lambda: local.value)()

    assert durable.run(buy).result == 1


@pytest.mark.parametrize("is_async", [False, True])
def test_step_timeout_is_a_failure(seen, is_async):
    async def hang_async() -> None:
        await asyncio.Event().wait()

    def hang() -> None:
        current_step().sleep(60)

    @make
    async def buy() -> None:
        await step(hang_async if is_async else hang, name="hang", timeout=0.01, retry=TWICE)()

    assert "TimeoutError" in run(buy, cut=0, close=0).failure.message
    assert seen[:2] == [("hang", "failed", TimeoutError, False)] * 2


def test_cancelled_step_sees_the_cancellation(seen):
    started = asyncio.Event()

    @step
    async def hang() -> None:
        started.set()
        await asyncio.Event().wait()

    @step
    async def wait_for_start() -> None:
        await started.wait()

    @make
    async def buy() -> None:
        hanging = hang()
        await wait_for_start()
        hanging.cancel()
        await wait_for_start()

    run(buy, cut=0, close=0)
    assert ("hang", "cancelled", asyncio.CancelledError, False) in seen


def test_clock_and_files_are_allowed_but_the_journal_is_out_of_reach(durable, tmp_path):
    @handler_middleware
    def measure(attempt):
        began = time.time()
        with pytest.raises(OutsideHandler):
            now()
        yield
        (tmp_path / attempt.outcome).write_text(str(time.time() - began))

    @make
    async def buy(reads_clock: bool) -> None:
        if reads_clock:
            time.time()

    done = durable.run(buy, False)
    assert done.result is None and done.journal == []
    assert (tmp_path / "succeeded").exists()
    with pytest.raises(Stuck, match="not deterministic"):
        _ = durable.run(buy, True).result


@pytest.mark.parametrize("skips_replays", [True, False])
def test_middleware_can_be_added_in_flight_but_cannot_reject_then(durable, skips_replays):
    @make
    async def buy() -> int:
        await step(read_scope)()
        return await signal("paid", int)

    durable.serve(buy.service, replay="each")
    started = durable.start(buy)

    @handler_middleware
    def reject(attempt):
        if not (skips_replays and attempt.is_replay):
            raise TerminalError("no tenant", code=400)
        yield

    with pytest.raises(TerminalError, match="no tenant"):
        _ = durable.run(buy).result
    started.signal("paid", 5)
    if skips_replays:
        assert started.result == 5
    else:
        with pytest.raises(Stuck, match="already started: no tenant"):
            _ = started.result


def test_later_runs_of_a_loop_are_not_rejected(durable):
    @make
    async def loop(count: int) -> int:
        if count < 2:
            continue_as_new(count + 1)
        return count

    admitted = []

    @handler_middleware
    def admit_once(attempt):
        if not attempt.is_replay:
            if admitted:
                raise TerminalError("the token has expired", code=401)
            admitted.append(attempt.invocation_id)
        yield

    durable.serve(loop.service, replay="never")
    assert durable.run(loop, 0).result == 2


def test_early_signal_does_not_make_the_first_attempt_a_replay():
    replays = []

    @handler_middleware
    def note(attempt):
        replays.append(attempt.is_replay)
        yield

    @make
    async def buy() -> int:
        return await signal("paid", int)

    server = SimulatedServer(buy.run, 1, cut=0, close=0)
    server.signal("paid", b"5")
    server.journal.append(server.due.pop())
    server.run()
    assert replays == [False]


def test_errors_cannot_be_suppressed(durable, seen):
    import opentelemetry.trace  # noqa: F401  # the frozen error has to pass through spans too

    @dataclass(frozen=True)
    class Declined(TerminalError):
        pass

    @handler_middleware
    @step_middleware
    def swallow(attempt):
        try:  # noqa: SIM105
            yield
        except Exception:
            pass

    @step
    def charge() -> None:
        raise Declined

    @make
    async def buy() -> None:
        await charge()

    with pytest.raises(Declined):
        _ = durable.run(buy).result
    assert seen == [("charge", "failed", Declined, False), ("", "failed", Declined, True)]


def test_error_after_the_yield_fails_a_step_but_not_a_handler(durable, seen, caplog):
    @handler_middleware
    @step_middleware
    def broken(attempt):
        yield
        raise OSError("no metrics")

    @make
    async def buy() -> str:
        with pytest.raises(StepFailed, match="no metrics"):
            await step(read_scope, retry=TWICE)()
        return "bought"

    assert durable.run(buy).result == "bought"
    assert seen == [*[("read_scope", "failed", OSError, False)] * 2, ("", "succeeded", None, True)]
    assert "is unaffected" in caplog.text


def test_committed_once_step_does_not_fail(durable, seen, tmp_path):
    @contextmanager
    def connect():
        with closing(sqlite3.connect(tmp_path / "shop.db")) as db:
            yield db

    @step_middleware
    def broken(attempt):
        yield
        raise TerminalError("too late")

    @step(once=connect)
    def book(db) -> str:
        return scope.get()

    @make
    async def buy() -> str:
        return await book()

    create_step_table(connect)
    assert durable.run(buy).result == "book"
    assert seen[0] == ("book", "succeeded", None, False)


def test_early_return_skips_and_second_yield_is_reported(durable, caplog):
    @handler_middleware
    def skip(attempt):
        if attempt.service == "Other":
            yield

    @handler_middleware
    def twice(attempt):
        yield
        yield

    @make
    async def buy() -> int:
        return 1

    assert durable.run(buy).result == 1
    assert "yields more than once" in caplog.text


def test_only_generator_functions_are_accepted():
    async def asynchronous(attempt):
        yield

    for wrong in (asynchronous, contextmanager(lambda attempt: (yield)), Service):
        with pytest.raises(TypeError, match="generator function"):
            handler_middleware(wrong)


@step(process=True, retry=Retry(tries=1))
def exit_abruptly() -> None:
    os._exit(1)


@pytest.mark.slow
def test_middleware_sees_the_crash_of_a_process(durable, seen, caplog):
    @make
    async def buy() -> None:
        await exit_abruptly()

    with pytest.raises(TerminalError, match="exit code 1"):
        _ = durable.run(buy).result
    assert "in record)" not in caplog.text  # the middleware isn't blamed
    assert seen[0] == ("exit_abruptly", "failed", ChildProcessError, False)
