"""The fixture ``durable``."""

import asyncio
import re
import sys
from datetime import timedelta
from itertools import count, repeat

import pytest
from tests.support.sample_shop import Stock, buy, charge, shop

from perdure import (
    Handler,
    Object,
    Retry,
    RetryLater,
    Service,
    TerminalError,
    awakeable,
    handler,
    step,
)
from perdure.embed.testing import engine_in_test
from perdure.sdk.api.handlers import declared
from perdure.testing import Durable, ReplayDiffers, Stuck

_TURNS = count()
weekly = Service("Weekly", elsewhere=True)


@step
async def send_mail(number: int, answer: str) -> None: ...


@weekly.handler
async def remind(weeks: int) -> int:
    for week in range(weeks):
        await asyncio.sleep(7 * 86_400)
        await send_mail(week, "")
    return weeks


@weekly.handler
async def mail(number: int) -> None:
    await send_mail(number, "")


@weekly.handler
async def mail_within(days: int) -> str:
    try:
        async with asyncio.timeout(days * 86_400):
            await send_mail(days, "")
    except TimeoutError:
        return "too late"
    return "in time"


@weekly.handler
async def remind_later(days: int) -> None:
    mail.using(delay=days * 86_400).send(days)


@weekly.handler
async def ask() -> bool:
    answer = awakeable(bool)
    await send_mail(0, answer.id)
    return await answer


@weekly.handler
async def gamble() -> None:
    if next(_TURNS) == 0:  # only at first
        await send_mail(1, "")
    await asyncio.sleep(1)


@pytest.mark.slow
def test_years_pass_at_once(durable: Durable) -> None:
    mails = durable.stub(send_mail)
    began = durable.now
    run = durable.run(remind, 52)
    assert run.result == 52 and len(mails.calls) == 52
    assert durable.now - began >= timedelta(weeks=52)
    assert run.journal[:3] == ["sleep 7d", "step send_mail", "sleep 7d"]


def test_failing_steps_are_tried_again(durable: Durable) -> None:
    durable.serve(shop, Stock)
    charges = durable.stub(charge, "charged", fails=[TimeoutError(), TimeoutError()])
    run = durable.run(buy, "tea", "4242")
    assert run.result == "charged, 9 left"
    assert charges.calls == [("4242",)] * 3
    with pytest.raises(TerminalError, match="sold out"):
        _ = durable.run(Stock("tea").reserve, 10).result


def test_failed_call_that_nobody_waits_for_is_logged(
    durable: Durable, caplog: pytest.LogCaptureFixture
) -> None:
    async def reserve_all() -> None:
        Stock("tea").reserve(11)
        await asyncio.sleep(1)

    careless = Service("Careless", elsewhere=True)
    call = careless.handler(reserve_all)
    durable.serve(careless, Stock)
    assert durable.run(call).result is None
    (record,) = (each for each in caplog.records if each.levelname == "ERROR")
    assert re.search(r"test_durable.py:\d+ in reserve_all .*sold out", record.getMessage())


def test_what_is_missing_is_named(durable: Durable) -> None:
    mails = durable.stub(send_mail)
    run = durable.run(ask)
    with pytest.raises(Stuck, match="step send_mail"):
        _ = run.result
    durable.resolve(mails.calls[0][1], True)
    assert run.result is True


@pytest.mark.slow
def test_step_that_never_works_is_named(durable: Durable) -> None:
    durable.stub(send_mail, fails=repeat(TimeoutError("no answer")))
    run = durable.run(mail, 1)
    with pytest.raises(Stuck, match=r"step send_mail has failed \d+ times: .*no answer"):
        _ = run.result


@pytest.mark.long
def test_step_with_many_tries_has_them_all(durable: Durable) -> None:
    patient = step(send_mail.function, name="patient", retry=Retry(tries=150))
    mails = durable.stub(patient, fails=repeat(TimeoutError("no answer")))

    async def send_patiently() -> None:
        await patient(1, "")

    with pytest.raises(TerminalError, match="failed 150 times"):
        _ = durable.run(Service("Patient", elsewhere=True).handler(send_patiently)).result
    assert len(mails.calls) == 150


@pytest.mark.slow
def test_deadline_ends_a_step_that_never_works(durable: Durable) -> None:
    durable.stub(send_mail, fails=repeat(TimeoutError("no answer")))
    assert durable.run(mail_within, 30).result == "too late"


@pytest.mark.parametrize("error", [ValueError("no stock"), RetryLater(3, "no stock")])
def test_handler_that_never_works_is_named(
    durable: Durable, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    monkeypatch.setattr(engine_in_test, "FAILURES_MAX", 7)

    async def fail() -> None:
        raise error

    failing = Service("Failing", elsewhere=True).handler(retry=Retry())(fail)
    with pytest.raises(Stuck, match=r"Failing/fail .*no stock"):
        _ = durable.run(failing).result


def test_bug_is_no_result(durable: Durable) -> None:
    async def buy_badly(order: dict[str, str]) -> str:
        return order["custmer"]

    async def buy_for(customer: str) -> str:
        return await called({"customer": customer})

    careless = Service("CarelessShop", elsewhere=True)
    called, caller = careless.handler(buy_badly), careless.handler(buy_for)
    durable.serve(careless)
    line = buy_badly.__code__.co_firstlineno + 1
    with pytest.raises(Stuck, match=f"KeyError: 'custmer' .test_durable.py:{line} in buy_badly"):
        _ = durable.run(called, {"customer": "ada"}).result
    with pytest.raises(Stuck, match=f"KeyError: 'custmer' .test_durable.py:{line} in buy_badly"):
        _ = durable.run(caller, "ada").result


def test_schedules_run_before_any_handler(durable: Durable) -> None:
    async def nightly() -> None:
        await send_mail(1, "")

    mails = durable.stub(send_mail)
    clock = Service("Nights")
    clock.handler(schedule="0 2 * * *")(nightly)
    durable.serve(clock)  # other modules declare schedules too
    try:
        durable.run_schedules()
        durable.advance(days=3)
    finally:
        declared.remove(clock)
    assert len(mails.calls) == 3


@pytest.mark.slow
@pytest.mark.parametrize(("deadline", "runs"), [(None, 1), (timedelta(hours=6), 3)])
def test_scheduled_run_that_polls_forever_blocks_later_runs_until_its_deadline(
    durable: Durable, deadline: timedelta | None, runs: int
) -> None:
    async def collect() -> None:
        await send_mail(1, "")
        for _ in count():
            await asyncio.sleep(4 * 3600)

    mails = durable.stub(send_mail)
    exports = Service("NightlyExports")
    exports.handler(schedule="0 2 * * *", deadline=deadline)(collect)
    durable.serve(exports)
    try:
        durable.run_schedules()
        durable.advance(days=3)
    finally:
        declared.remove(exports)
    assert len(mails.calls) == runs


def test_stub_may_deliver_a_webhook(durable: Durable) -> None:
    durable.stub(send_mail, lambda _, id: durable.resolve(id, True))
    assert durable.run(ask).result is True


@pytest.mark.long
def test_handler_that_sets_timers_for_ever_is_stuck(
    durable: Durable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine_in_test, "JUMPS_MAX", 50)
    durable.stub(send_mail)
    with pytest.raises(Stuck, match="50 timers"):
        durable.run(remind, 100)


def _loop_for_ever() -> list[tuple[Handler[[], None], str]]:
    endless = Service("Endless", elsewhere=True)

    @endless.handler
    async def steps() -> None:
        while True:
            await send_mail(1, "")

    @endless.handler
    async def nothing() -> None: ...

    @endless.handler
    async def calls() -> None:
        while True:
            await nothing()

    @endless.handler
    async def ping() -> None:
        pong.send()

    @endless.handler
    async def pong() -> None:
        ping.send()

    return [
        (steps, "step send_mail 50 times"),
        (calls, "Endless/nothing was called 50"),
        (ping, "Endless/ping was called 50"),
    ]


@pytest.mark.slow
@pytest.mark.parametrize(("endless", "reason"), _loop_for_ever())
@pytest.mark.parametrize("lets_time_pass", [True, False])
def test_handler_that_goes_on_for_ever_without_a_timer_is_stuck(
    durable: Durable,
    monkeypatch: pytest.MonkeyPatch,
    endless: Handler[[], None],
    reason: str,
    lets_time_pass: bool,
) -> None:
    monkeypatch.setattr(engine_in_test, "REPEATS_MAX", 50)
    durable.stub(send_mail)
    durable.serve(endless.service)
    with pytest.raises(Stuck, match=reason):
        (durable.run if lets_time_pass else durable.start)(endless)


def test_start_lets_no_time_pass(durable: Durable) -> None:
    mails = durable.stub(send_mail)
    run = durable.start(remind, 2)
    assert not run.has_ended and not mails.calls
    durable.advance(days=8)
    assert len(mails.calls) == 1
    assert run.result == 2
    durable.advance(days=30)
    assert len(run.journal) == 4


def test_name_means_the_service_of_the_handlers_module(
    durable: Durable, monkeypatch: pytest.MonkeyPatch
) -> None:
    def declare(answer: int) -> type[Object]:
        class Till(Object):
            @handler
            async def count(self) -> int:
                return answer

        return Till

    async def ask() -> int:
        return await till("a").count()

    till, _ = declare(1), declare(2)
    monkeypatch.setitem(globals(), "Till", till)
    try:
        assert durable.run(Service("Seller", elsewhere=True).handler(ask)).result == 1
    finally:
        del declared[-2:]


def test_delayed_call_starts_when_its_time_has_come(durable: Durable) -> None:
    mails = durable.stub(send_mail)
    assert durable.run(remind_later, 3).result is None
    durable.advance(days=2, hours=23)
    assert not mails.calls
    durable.advance(hours=2)
    assert mails.calls == [(3, "")]


def test_code_that_does_something_else_in_a_replay_fails(durable: Durable) -> None:
    durable.stub(send_mail)
    with pytest.raises(ReplayDiffers, match="recorded"):
        durable.run(gamble)


def test_refused_input_is_a_result(durable: Durable) -> None:
    with pytest.raises(TerminalError, match="weeks: Expected `int`, got `str`"):
        _ = durable.run(remind, "two").result  # type: ignore[arg-type]


bank = Service("BankOfOthers", elsewhere=True)


@bank.handler
async def transfer(cents: int) -> str: ...


class Account(Object, elsewhere=True):
    @handler
    async def close(self, reason: str) -> int: ...


@weekly.handler
async def pay_and_close(cents: int) -> str:
    return f"{await transfer(cents)} {await Account('ada').close('paid')}"


def test_stub_replaces_a_handler_of_another_program(durable: Durable) -> None:
    transfers = durable.stub(transfer, lambda cents: f"paid {cents}", fails=[ValueError()])
    closed = durable.stub(Account.close, 0)
    assert durable.run(pay_and_close, 5).result == "paid 5 0"
    assert transfers.calls == [(5,), (5,)] and closed.calls == [("paid",)]


def test_what_a_handler_waits_for_is_named(durable: Durable) -> None:
    durable.stub(send_mail)
    with pytest.raises(Stuck, match=r"waiting for an awakeable, and no timer.*durable\.resolve"):
        _ = durable.run(ask).result


@step
async def find_shelf() -> str:
    return "top"


@weekly.handler
async def locate() -> str:
    return await find_shelf()


def test_stub_is_blamed_for_its_invalid_result(durable: Durable) -> None:
    durable.stub(find_shelf)
    with pytest.raises(Stuck, match=r"pass a valid result to `durable\.stub`"):
        _ = durable.run(locate).result


def test_calling_the_handler_in_a_test_gets_advice(durable: Durable) -> None:
    with pytest.raises(RuntimeError, match=r"`durable\.run\(locate, \.\.\.\)`"):
        durable.run(locate())


def test_pytest_imports_perdure_as_it_is() -> None:
    module = sys.modules["perdure.embed.testing.durable"]
    assert "@pytest_ar" not in vars(module)  # what rewritten modules begin with


def test_service_that_is_declared_too_late_is_named(durable: Durable) -> None:
    early = Service("DeclaredEarly", elsewhere=True)
    late = Service("DeclaredLate", elsewhere=True)

    @early.handler
    async def first() -> int:
        return 1

    run = durable.run(first)
    assert run.result == 1 and repr(run) == "<Run with .result 1>"

    @late.handler
    async def second() -> int:
        return 2

    with pytest.raises(RuntimeError, match=r"doesn't serve <handler DeclaredLate/second>"):
        durable.run(second)
