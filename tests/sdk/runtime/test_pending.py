"""Pending results in synchronous handlers, and sagas that mix the two APIs."""

import asyncio
import json
from contextlib import suppress

import pytest
from tests.sdk.handler_runs import make, run

import perdure
from perdure import TerminalError, sync
from perdure.sdk.runtime.pending import PendingResult
from perdure.testing import Stuck

remote = perdure.Service("Remote", elsewhere=True)


@remote.handler
async def echo(number: int) -> int: ...


@perdure.step
def is_duplicate() -> bool:
    return False


@sync.step
def store(value: object) -> None: ...


SOURCES = {
    "step": is_duplicate,
    "call": lambda: echo(1),
    "signal": lambda: perdure.signal("paid", bool),
    "awakeable": lambda: perdure.awakeable(bool),
    "gather": lambda: asyncio.gather(is_duplicate()),
}
USES = {
    "truth": bool,
    "equality": lambda result: result == 0,
    "membership": lambda result: result in ("a", "b"),
    "order": lambda result: result > 1,
    "iteration": list,
    "length": len,
    "index": lambda result: result[0],
    "arithmetic": lambda result: 1 + result,
    "format": lambda result: f"{result}",
    "format in a list": lambda result: f"{[result]}",
    "attribute": lambda result: result.total,
    "step argument": lambda result: store({"nested": [result]}),
    "call argument": echo,
    "result method": lambda result: result.result(),
    "json": json.dumps,
    "returned in a list": lambda result: [result],
}


@pytest.mark.parametrize(
    ("source", "use"),
    [*(("step", use) for use in USES), *((source, "truth") for source in [*SOURCES][1:])],
)
def test_use_as_a_value_shows_the_fix(source, use):
    @make
    def consume() -> object:
        return USES[use](SOURCES[source]())

    with pytest.raises(AssertionError, match=r"sync\.wait"):
        run(consume, cut=0)


@pytest.mark.parametrize("use", ["order", "iteration", "index", "attribute", "json"])
def test_unsupported_use_of_a_handle_shows_the_fix(use):
    @make
    def consume() -> object:
        return USES[use](store.start(1))

    with pytest.raises(AssertionError, match=r"result\(\)"):
        run(consume, cut=0)


def test_handle_is_true_comparable_and_printable():
    @make
    def consume() -> bool:
        first, second = store.start(1), store.start(2)
        checks = [first, first != second, first not in (0, "a"), f"{first}" == repr(first)]
        first.result()
        second.result()
        return all(checks)

    assert run(consume, cut=0).value.content == b"true"


def test_started_step_that_would_never_run_shows_the_fix():
    @make
    def consume() -> None:
        store.start(1)

    with pytest.raises(AssertionError, match=r"store\.start\(\.\.\.\)\.result\(\)"):
        run(consume, cut=0)


def test_two_results_are_not_compared():
    @make
    def compare() -> bool:
        return echo(1) == echo(1)

    with pytest.raises(AssertionError, match=r"in compare uses the pending result of echo"):
        run(compare, cut=0)


def test_mapping_entry_is_not_a_value(durable):
    class Shelf(perdure.Object, elsewhere=True):
        parts = perdure.mapping(int)

        @perdure.handler
        def has_wheel(self) -> bool:
            entry = self.parts.get("wheel")
            entry.close()  # or Python would warn that it was never awaited
            return bool(entry)

    durable.serve(Shelf)
    with pytest.raises(Stuck, match=r"pending result of Entries\.get"):
        _ = durable.run(Shelf("a").has_wheel).result


def test_futures_work_with_asyncio_and_in_containers():
    service = perdure.Service("Collector", elsewhere=True)

    @service.handler
    async def echo(number: int) -> int:
        return number

    @service.handler
    def collect() -> list[int]:
        numbers = {echo(number): number for number in range(3)}
        calls = [*numbers]
        assert calls.index(calls[2]) == 2
        done, _ = sync.wait(asyncio.wait(calls))
        assert all(call.result() == numbers[call] for call in done)
        return sync.wait(asyncio.gather(echo(4), echo.send(5).result()))

    with perdure.Embedded(None, service) as engine:
        assert engine.call(collect) == [4, 5]


def test_returned_call_is_awaited():
    @make
    def forward() -> int:
        return echo(3)

    assert run(forward).value.content == b"3"


def test_journal_that_has_passed_the_mistake_replays(monkeypatch):
    refuse = PendingResult._refuse

    @sync.step
    def upgrade() -> None:
        monkeypatch.setattr(PendingResult, "_refuse", refuse)

    @make
    def consume() -> str:
        outcome = "discarded" if is_duplicate() else "stored"
        upgrade()
        sync.sleep(60)
        return outcome

    monkeypatch.setattr(PendingResult, "_refuse", lambda self: None)
    assert run(consume, cut=0, close=1).value.content == b'"discarded"'


@pytest.mark.parametrize("is_call", [False, True], ids=["step", "call"])
def test_error_of_a_discarded_result_fails_the_handler(is_call):
    service = perdure.Service("Forgetful", elsewhere=True)

    async def charge() -> None:
        raise TerminalError("declined")

    work = service.handler(charge) if is_call else perdure.step(charge)

    @service.handler
    def buy() -> None:
        work()
        if not is_call:
            store(1)

    with perdure.Embedded(None, service) as engine, pytest.raises(TerminalError, match="declined"):
        engine.call(buy)


@perdure.step
async def decline() -> None:
    raise TerminalError("declined")


@perdure.step
async def hang() -> None:
    await asyncio.Event().wait()


@pytest.mark.parametrize(
    ("start", "message"),
    [
        (decline, "declined"),
        (hang, "calls hang without waiting"),
        (sync.step(hang.function).start, "starts hang without waiting"),
    ],
    ids=["failed", "slow", "slow handle"],
)
def test_stored_result_is_only_logged(start, message, caplog, monkeypatch):
    monkeypatch.setattr(
        "perdure.sdk.runtime.unawaited.UNAWAITED_WAIT_MS", None
    )  # waiting would fail

    @make
    def buy() -> str:
        _backup = start()
        store(1)
        store(2)
        return "bought"

    assert run(buy, cut=0, close=0).value.content == b'"bought"'
    [logged] = caplog.messages
    assert message in logged
    assert "in buy" in logged


def test_handler_that_catches_the_first_failure_succeeds():
    @make
    def buy() -> str:
        try:
            for result in [decline(), decline()]:
                sync.wait(result)
        except TerminalError:
            return "rolled back"
        return "bought"

    assert run(buy, cut=0.3).value.content == b'"rolled back"'


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("test", [lambda result: result is None, lambda result: result in {0, 1}])
def test_use_that_cannot_be_intercepted_is_logged(test, fails, caplog):
    @make
    def consume() -> None:
        store(test(is_duplicate()))
        if fails:
            raise TerminalError("duplicate")

    run(consume, cut=0, close=0)
    assert "in consume calls is_duplicate without waiting" in caplog.text


def test_async_saga_runs_a_synchronous_compensation():
    undone = list[str]()

    @sync.step
    def refund() -> None:
        undone.append("refund")

    @make
    async def buy() -> None:
        with suppress(TerminalError):
            async with perdure.Saga() as saga:
                saga.undo(refund)
                raise TerminalError("sold out")

    run(buy, cut=0.2)
    assert undone == ["refund"]


def test_synchronous_saga_runs_an_async_compensation():
    undone = list[str]()

    @perdure.step
    async def refund() -> None:
        undone.append("refund")

    @make
    def buy() -> None:
        with suppress(TerminalError), sync.Saga() as saga:
            saga.undo(refund)
            raise TerminalError("sold out")

    run(buy, cut=0.2)
    assert undone == ["refund"]
