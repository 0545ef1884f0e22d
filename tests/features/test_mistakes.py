"""Mistakes in handlers: a missing ``await``, and errors that ``Retry(on=...)`` doesn't name."""

import asyncio
import re
from collections.abc import Callable
from copy import copy
from datetime import timedelta
from itertools import repeat

import pytest

from perdure import (
    Client,
    Embedded,
    InvocationPaused,
    Object,
    Retry,
    RetryLater,
    Service,
    TerminalError,
    Workflow,
    awakeable,
    handler,
    promise,
    signal,
    step,
)
from perdure.testing import Durable, Stuck

bank = Service("CarefulBank", elsewhere=True)
_IS_CORRECTED = list[bool]()


class Refused(Exception): ...


@step(retry=Retry(on=(OSError, ValueError), tries=5, first=0.01), final=Refused)
async def charge(card: str) -> str:
    accounts = {"4242": "payment"} if _IS_CORRECTED else dict[str, str]()
    return accounts[card]


@step(retry=Retry(on=OSError, tries=1))
async def charge_once() -> str: ...


@bank.handler
async def buy(card: str) -> str:
    return await charge(card)


@bank.handler
async def buy_once() -> str:
    return await charge_once()


@pytest.mark.parametrize(
    ("fails", "tries"),
    [
        ([OSError()] * 4, 5),
        ([ConnectionError(), ValueError(), TimeoutError(), RetryLater(1)], 5),
        ([KeyError("one"), TypeError("two")], 3),
    ],
)
def test_errors_that_heal_are_tried_again(
    durable: Durable, fails: list[Exception], tries: int
) -> None:
    durable.stub(charge, "payment", fails=fails)
    run = durable.run(buy, "4242")
    assert (run.result, run.tries("charge")) == ("payment", tries)


def test_last_try_and_final_errors_are_results(durable: Durable) -> None:
    durable.stub(charge, fails=repeat(OSError("busy")))
    run = durable.run(buy, "4242")
    with pytest.raises(TerminalError, match="step charge failed 5 times: OSError: busy"):
        run.result  # noqa: B018
    durable.stub(charge, fails=[Refused("no")])
    with pytest.raises(TerminalError, match="Refused: no"):
        durable.run(buy, "4242").result  # noqa: B018


def test_mistake_pauses_with_its_line(durable: Durable) -> None:
    run = durable.run(buy, "4242")
    with pytest.raises(Stuck) as stuck:
        run.result  # noqa: B018
    expected = r"step charge failed 3 times: KeyError: '4242' \(test_mistakes.py:\d+ in charge\)"
    assert re.search(expected, str(stuck.value))
    assert run.tries("charge") == 3


def test_mistake_in_the_only_try_pauses_too(durable: Durable) -> None:
    durable.stub(charge_once, fails=repeat(KeyError("x")))
    run = durable.run(buy_once)
    with pytest.raises(Stuck, match="step charge_once failed once"):
        run.result  # noqa: B018
    assert run.tries("charge_once") == 1


def test_callers_get_the_id_and_later_the_result() -> None:
    async def work() -> None:
        async with Embedded(None, bank, admin="127.0.0.1:0") as engine:
            call = engine.using(idempotency_key="order-1")
            with pytest.raises(InvocationPaused, match="is paused until its code") as paused:
                await call.call(buy, "4242")
            order = engine.invocation(buy, paused.value.id)
            for late in (order.result(), call.call(buy, "4242")):
                with pytest.raises(InvocationPaused):
                    await late
            _IS_CORRECTED.append(True)
            await _resume(engine.admin_url, order.id)
            assert await order.result() == "payment"

    try:
        asyncio.run(work())
    finally:
        _IS_CORRECTED.clear()


async def _resume(admin_url: str, invocation_id: str) -> None:
    async with Client(admin_url) as admin:
        await admin.request("PATCH", f"/invocations/{invocation_id}/resume", b"", {})


@pytest.mark.parametrize(
    ("declare", "message"),
    [
        (lambda: Retry(on="OSError"), "on must be an exception class"),  # type: ignore[arg-type]
        (lambda: bank.handler(retry=Retry(on=OSError))(buy), "only supported for steps"),
        (lambda: Service("Wrong", retry=Retry(on=OSError)), "only supported for steps"),
    ],
)
def test_wrong_declarations_are_errors(declare: Callable[[], object], message: str) -> None:
    with pytest.raises(TypeError, match=message):
        declare()


def test_error_of_a_paused_invocation_can_be_copied() -> None:
    found = copy(InvocationPaused("it is paused", "inv_1"))
    assert (str(found), found.id) == ("it is paused", "inv_1")


@bank.handler
async def forget(card: str) -> None:
    buy(card)
    charge(card)
    await asyncio.sleep(1)


@bank.handler
async def wait_in_each_way(card: str) -> None:
    first, late = buy(card), charge(card)
    await asyncio.sleep(1)
    await asyncio.wait({first, buy(card)}, return_when=asyncio.FIRST_COMPLETED)
    await asyncio.gather(buy(card), charge(card))
    async with asyncio.TaskGroup() as group:
        group.create_task(buy(card))
    buy(card).cancel()
    buy.send(card)
    await late


@pytest.mark.warns("awaits it later")
def test_missing_await_gives_a_warning_with_its_line(durable: Durable) -> None:
    durable.stub(charge, "payment")
    with pytest.warns(RuntimeWarning) as found:
        durable.run(forget, "4242")
    line = forget.function.__code__.co_firstlineno + 2
    said = [str(each.message) for each in found]
    assert [text.partition(",")[0] for text in said] == [
        f"test_mistakes.py:{line} in forget calls buy without `await`",
        f"test_mistakes.py:{line + 1} in forget calls charge without `await`",
    ]
    assert "`buy.send(...)`" in said[0] and ".send" not in said[1]
    durable.run(wait_in_each_way, "4242")  # without a warning, which would be an error


class Order(Workflow):
    approved = promise(bool)

    @handler
    async def run(self) -> str:
        self.approved.peek()
        signal("paid", int)
        return "yes"


@bank.handler
async def leave_tasks(card: str) -> None:
    async def work() -> None:
        await charge(card)
        await asyncio.sleep(60)

    asyncio.create_task(work())  # noqa: RUF006
    raced = [asyncio.create_task(work()), asyncio.create_task(asyncio.sleep(1))]
    await asyncio.wait(raced, return_when=asyncio.FIRST_COMPLETED)
    asyncio.create_task(asyncio.sleep(60)).cancel()
    asyncio.create_task(asyncio.sleep(0))  # noqa: RUF006
    late = signal("late", int)
    if not late.done():
        await asyncio.sleep(0)


@bank.handler
async def forget_group(card: str) -> str:
    asyncio.gather(charge(card), asyncio.shield(charge(card)))
    return "done"


def test_what_others_send_gives_a_warning_without_await(durable: Durable) -> None:
    with pytest.warns(RuntimeWarning) as found:
        assert durable.run(Order("1").run).result == "yes"
    said = "\n".join(sorted(str(each.message) for each in found))
    assert "requests promise approved without `await`" in said
    assert "requests signal paid without `await`" in said


def test_task_that_runs_when_the_handler_ends_gives_a_warning(durable: Durable) -> None:
    durable.stub(charge, "payment")
    with pytest.warns(RuntimeWarning) as found:
        durable.run(leave_tasks, "4242")
    (text,) = {str(each.message) for each in found}
    line = leave_tasks.function.__code__.co_firstlineno + 6
    assert text.startswith(
        f"test_mistakes.py:{line} in leave_tasks starts a task that is still waiting when"
    )


def test_steps_of_a_forgotten_group_run(durable: Durable) -> None:
    stub = durable.stub(charge, "payment")
    assert (durable.run(forget_group, "4242").result, len(stub.calls)) == ("done", 2)


@bank.handler
async def ask_twice() -> list[str]:
    answers = list[str]()
    for _ in range(2):
        answer = awakeable(str)
        await charge(answer.id)
        answers.append(await answer)
    return answers


def test_next_question_is_there_after_an_answer(durable: Durable) -> None:
    asked = durable.stub(charge, "")
    run = durable.run(ask_twice)
    for at, word in enumerate(["yes", "no"]):
        durable.resolve(asked.calls[at][0], word)
    assert run.result == ["yes", "no"]


vault = Service("VaultOfOthers", elsewhere=True)


@vault.handler
async def open_door() -> None: ...


@bank.handler
async def rob() -> None:
    await open_door()


def test_call_of_a_missing_handler_is_logged_once(
    durable: Durable, caplog: pytest.LogCaptureFixture
) -> None:
    """Only the node knows that it isn't there."""
    durable.serve(bank)
    durable.run(rob)
    found = [vars(each) for each in caplog.records if each.levelname == "WARNING"]
    assert len(found) == 1
    assert "the handler VaultOfOthers/open_door was not found" in str(found)


class Spot(Object, elsewhere=True):
    def __init__(self, key: str) -> None:
        super().__init__(key)
        self._plates = list[str]()

    @handler
    async def count(self) -> int:
        return len(self._plates)


def test_attribute_from_init_gets_advice(durable: Durable) -> None:
    with pytest.raises(Stuck, match="Handlers run without calling __init__"):
        _ = durable.run(Spot("a").count).result


@bank.handler
async def buy_without_waiting() -> dict[str, str]:
    return {"payment": buy("4242")}


def test_pending_result_in_a_return_value_is_traced_to_its_line(durable: Durable) -> None:
    line = buy_without_waiting.function.__code__.co_firstlineno + 2
    with pytest.raises(Stuck, match=rf"from test_mistakes.py:{line} .*pending. Add `await`"):
        _ = durable.run(buy_without_waiting).result


def test_init_that_drops_the_key_is_refused() -> None:
    with pytest.raises(TypeError, match=r"Shelf defines __init__ \(test_mistakes.py:"):

        class Shelf(Object, elsewhere=True):
            def __init__(self) -> None:
                self.books = []

    class Seat(Object, elsewhere=True):
        def __init__(self, number: int) -> None:
            super().__init__(str(number))

    assert Seat(7).key == "7"


def test_mistakes_with_a_stub_get_advice(durable: Durable) -> None:
    with pytest.raises(TypeError, match="not its name"):
        durable.stub("charge")
    with pytest.raises(TypeError, match=r"write fails=\[OSError\(\)\]"):
        durable.stub(charge, fails=OSError())


@pytest.mark.parametrize("duration", [3600, timedelta(hours=1)])
def test_advancing_without_a_unit_gets_advice(durable: Durable, duration) -> None:
    with pytest.raises(TypeError, match=r"advance\(seconds=3600\)"):
        durable.advance(duration)


def test_using_the_fixtures_class_gets_advice() -> None:
    with pytest.raises(TypeError, match="use the fixture instead of the class"):
        Durable.run(forget_group, "4242")


def test_method_without_self_gives_a_warning(caplog) -> None:
    class Pet(Object, elsewhere=True):
        @handler
        async def greet(owner: str) -> None: ...

    assert "`owner` receives the object, not an argument. Add `self`" in caplog.text


def test_using_a_service_as_a_decorator_gets_advice() -> None:
    with pytest.raises(TypeError, match=r"add `\.handler` to the decorator"):

        @Service("Clinic", elsewhere=True)
        async def book() -> None: ...
