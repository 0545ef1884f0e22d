"""Services and objects as users write them, over a simulated server that cuts attempts anywhere."""

import asyncio
import inspect
import logging
import rlcompleter
from collections.abc import AsyncIterator

import pytest
from tests.sdk.handler_runs import SoldOut, make, run
from tests.sdk.simulated_server import SimulatedServer

import perdure
from perdure import (
    Object,
    OutsideHandler,
    OutsideStep,
    Retry,
    Saga,
    TerminalError,
    handler,
    state,
    step,
)
from perdure.sdk.serialization.error_codec import from_failure, to_failure


def test_steps_run_once_however_often_the_connection_breaks() -> None:
    ran = list[int]()

    @step
    def count(number: int) -> int:
        ran.append(number)
        return number * 2

    @make
    async def add_up() -> int:
        return sum([await count(number) for number in range(5)])

    for seed in range(10):
        ran.clear()
        assert run(add_up, seed, cut=0.4).value.content == b"20"
        assert ran == [0, 1, 2, 3, 4]


def test_failing_step_is_tried_again_and_then_ends_the_handler() -> None:
    tries = list[int]()

    @step(retry=Retry(tries=3, first=0.001))
    def fail() -> None:
        tries.append(1)
        raise ValueError("no luck")

    @make
    async def give_up() -> None:
        await fail()

    failure = run(give_up, cut=0, close=0).failure
    assert (len(tries), failure.code) == (3, 500)
    assert "step fail failed 3 times: ValueError: no luck" in failure.message


def test_errors_keep_their_class_and_fields() -> None:
    @step
    def take() -> None:
        raise SoldOut("no tea", left=0)

    @make
    async def catch() -> str:
        try:
            await take()
        except SoldOut as error:
            return f"{error.message} {error.left} {error.code}"
        return "nothing"

    assert run(catch, cut=0).value.content == b'"no tea 0 409"'


def test_errors_of_the_same_name_are_told_apart_by_their_module() -> None:
    def declare(module: str) -> type[TerminalError]:
        return type("Rejection", (TerminalError,), {"__module__": module, "__annotations__": {}})

    first, second = declare("bank"), declare("shop")
    assert type(from_failure(to_failure(first("no")))) is first
    assert type(from_failure(to_failure(second("no")))) is second
    failure = to_failure(first("no"))
    failure.metadata["perdure-module"] = "another.program"
    assert type(from_failure(failure)) is first


def test_saga_undoes_in_reverse_order_after_a_final_failure() -> None:
    done = list[str]()

    @step
    def do(name: str) -> None:
        done.append(name)
        if name == "hotel":
            raise TerminalError("full")

    @make
    async def travel() -> None:
        async with Saga() as saga:
            saga.undo(do, "no flight")
            await do("flight")
            saga.undo(do, "no hotel")
            await do("hotel")

    assert run(travel, cut=0).failure.message == "full"
    assert done == ["flight", "hotel", "no hotel", "no flight"]


def test_handler_has_no_world() -> None:
    @make
    async def connect() -> None:
        await asyncio.open_connection("127.0.0.1", 9)

    with pytest.raises(AssertionError, match=r"test_handlers.py:\d+ in connect uses loop\.\w+"):
        run(connect, cut=0)
    assert issubclass(OutsideStep, RuntimeError)


def test_handler_has_no_threads() -> None:
    def compute() -> None: ...

    @make
    async def connect() -> None:
        await asyncio.to_thread(compute)

    with pytest.raises(
        AssertionError, match=r"test_handlers.py:\d+ in connect .* Call compute in .* @step"
    ):
        run(connect, cut=0)


def test_calls_outside_of_handlers_name_the_client() -> None:
    @make
    async def buy(item: str) -> None: ...

    with pytest.raises(OutsideHandler, match=r"in a step, move it .* use a client"):
        buy("tea")
    with pytest.raises(OutsideHandler):
        perdure.now()


def test_state_belongs_to_the_objects_own_handlers() -> None:
    class Stock(Object, elsewhere=True):
        left = state(10)

        @handler
        async def reserve(self, count: int) -> int:
            self.left -= count
            return self.left

    with pytest.raises(OutsideHandler, match=r"Stock\.left belongs to another object"):
        _ = Stock("tea").left
    with pytest.raises(TypeError, match="needs a factory"):
        state(list[int]())


def test_state_has_the_type_of_its_annotation_also_without_its_wrapper() -> None:
    class Box(Object, elsewhere=True):
        owner: str | None = state(None)  # type: ignore[assignment]
        counts: dict[str, int] = state(factory=dict)  # type: ignore[assignment]

    for name, value in (("owner", "ada"), ("owner", None), ("counts", {"tea": 5})):
        codec = vars(Box)[name].codec
        assert codec.decode(codec.encode(value)) == value
    with pytest.raises(ValueError, match="Expected `int`"):
        vars(Box)["counts"].codec.encode({"tea": "five"})


def test_changed_handler_is_told_what_no_longer_fits() -> None:
    @step
    def charge() -> int:
        return 1

    @step
    def refund() -> int:
        return 2

    current = [charge]

    @make
    async def pay() -> int:
        return await current[0]() + await refund()

    server = SimulatedServer(pay.run, 1, cut=0, close=0)
    server.journal.append((0x411, b"\x58\x01\x62\x06refund"))
    with pytest.raises(AssertionError) as mismatch:
        asyncio.run(server.run_on_loop())
    text = str(mismatch.value)
    assert 'recorded #1  step "refund"' in text
    assert 'step "charge"' in text and "test_handlers.py" in text


def test_faults_are_logged_with_their_line(caplog: pytest.LogCaptureFixture) -> None:
    @step(retry=Retry(first=0.001))
    def divide() -> float:
        if len(caplog.records) < 2:
            raise ZeroDivisionError("no luck")
        return 1.0

    @make
    async def work() -> float:
        return await divide()

    run(work, cut=0, close=0)
    text = caplog.records[0].getMessage()
    assert "step divide of inv_" in text and "failed and will be retried: ZeroDivisionError" in text
    assert "test_handlers.py" in text and "in divide" in text


def test_wrong_id_of_an_awakeable_is_the_callers_mistake() -> None:
    @make
    async def webhook() -> None:
        perdure.resolve("sign_1...", True)

    failure = run(webhook, cut=0, close=0).failure
    assert failure.code == 400 and "'sign_1...' is not an awakeable ID" in failure.message


def test_generator_that_outlives_its_handler_is_closed() -> None:
    events = list[str]()
    kept = list[object]()

    async def produce() -> AsyncIterator[int]:
        try:
            yield 1
        finally:
            logging.getLogger("shop").warning("closing")
            events.append("closed")

    @make
    async def leave() -> int:
        numbers = produce()
        kept.append(numbers)
        return await anext(numbers)

    assert run(leave, cut=0, close=0).value.content == b"1"
    kept.clear()
    assert events == ["closed"]


def test_interactive_shell_completes_and_shows_names() -> None:
    class Stock(Object, elsewhere=True):
        left = state(10)

        @handler
        async def reserve(self, count: int) -> int:
            return self.left - count

    @step
    def charge() -> None: ...

    tea = Stock("tea")
    completer = rlcompleter.Completer({"tea": tea})
    assert str(completer.complete("tea.res", 0)).startswith("tea.reserve")
    assert not hasattr(tea, "left")
    shown = [repr(each) for each in (tea, tea.reserve, Stock.handlers["reserve"], charge)]
    assert shown == [
        "Stock('tea')",
        "<handler Stock/tea/reserve>",
        "<handler Stock/reserve>",
        "<step charge>",
    ]
    assert str(inspect.signature(tea.reserve)) == "(count: int) -> int"


def test_function_of_a_step_can_be_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    @step
    def charge() -> int:
        return 1

    async def stand_in() -> int:
        return 2

    @make
    async def pay() -> int:
        return await charge()

    monkeypatch.setattr(charge, "function", stand_in)
    assert run(pay, cut=0, close=0).value.content == b"2"
    monkeypatch.undo()
    assert run(pay, cut=0, close=0).value.content == b"1"


def test_shields_end_quietly_with_the_attempt(caplog: pytest.LogCaptureFixture) -> None:
    async def nap() -> int:
        await asyncio.sleep(1)
        return 7

    @make
    async def wait() -> int:
        return await asyncio.shield(asyncio.create_task(nap()))

    for seed in range(10):
        assert run(wait, seed, cut=0.4).value.content == b"7"
    assert caplog.messages == []
