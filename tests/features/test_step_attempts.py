"""Each call of a step counts its own attempts, and can have its own options."""

import asyncio
from collections import defaultdict
from typing import Any

import pytest

from perdure import Retry, RetryLater, Service, TerminalError, current_step, step, sync
from perdure.node.workers.workers import Workers
from perdure.proto.step_reports import StepReport
from perdure.sdk.protocol import start_message
from perdure.sdk.runtime import step_reporter
from perdure.testing import Durable

shop = Service("AttemptsShop", elsewhere=True)
sync_shop = sync.Service("AttemptsSyncShop", elsewhere=True)
attempts = defaultdict[str, list[int]](list)


@step(retry=Retry(tries=5))
async def fail(name: str) -> None:
    attempts[name].append(current_step().attempt)
    raise OSError("down")


@step
async def throttled() -> None:
    if current_step().attempt == 1:
        raise RetryLater(3)


fail_twice = fail.using(retry=Retry(tries=2))


class Gateway:
    @sync.step(retry=Retry(tries=1), timeout=5)
    def fail(self, name: str) -> None:
        attempts[name].append(current_step().attempt)
        raise OSError("down")


@shop.handler
async def in_sequence() -> None:
    await throttled()
    for name in "ab":
        await asyncio.gather(fail(name), return_exceptions=True)


@shop.handler
async def concurrently() -> None:
    await asyncio.gather(fail_twice("a"), fail("b"), return_exceptions=True)


@shop.handler
async def rapidly() -> None:
    await fail.using(retry=Retry(tries=100, first=0.001, factor=1))("a")


@sync_shop.handler
def with_method() -> None:
    Gateway().fail.using(retry=Retry(tries=3, first=0))("a")


@pytest.fixture(autouse=True)
def served(durable: Durable) -> None:
    attempts.clear()
    durable.serve(shop, sync_shop)


@pytest.fixture(params=["worker", "address"])
def any_service(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "address":
        monkeypatch.setattr(Workers, "serve", lambda *_: False)


@pytest.mark.usefixtures("any_service")
def test_retries_do_not_use_up_those_of_later_steps(durable: Durable) -> None:
    assert durable.run(in_sequence).result is None
    assert attempts == {"a": [1, 2, 3, 4, 5], "b": [1, 2, 3, 4, 5]}


@pytest.mark.usefixtures("any_service")
def test_concurrent_steps_have_their_own_counts(durable: Durable) -> None:
    assert durable.run(concurrently).result is None
    assert attempts == {"a": [1, 2], "b": [1, 2, 3, 4, 5]}


def test_count_is_exact_for_a_single_step_if_the_server_does_not_store_it(
    durable: Durable, monkeypatch: pytest.MonkeyPatch
) -> None:
    start, read = start_message.Start, start_message.read_capabilities
    monkeypatch.setattr(
        start_message, "Start", lambda **kw: start(**kw | {"attempts_report": None})
    )
    monkeypatch.setattr(start_message, "read_capabilities", lambda fields: read({*fields} - {1032}))
    assert durable.run(in_sequence).result is None
    assert attempts == {"a": [1, 2, 3, 4, 5], "b": [1, 2, 3, 4, 5]}


def test_rapid_failures_share_reports(durable: Durable, monkeypatch: pytest.MonkeyPatch) -> None:
    reports, encode = list[Any](), step_reporter.encode_report
    monkeypatch.setattr(step_reporter, "encode_report", lambda r: reports.append(r) or encode(r))
    with pytest.raises(TerminalError, match="failed 100 times"):
        _ = durable.run(rapidly).result
    counts = [each for each in reports if isinstance(each, StepReport)]
    assert 0 < len(counts) < 2 * step_reporter.COUNT_REPORTS_BURST
    assert len(reports) - len(counts) < 50  # attempts that the history would drop aren't sent


def test_log_has_the_attempt_number(durable: Durable, caplog: pytest.LogCaptureFixture) -> None:
    durable.run(concurrently)
    assert "(attempt 5) failed and won't be retried" in caplog.text


def test_stub_also_replaces_a_step_with_options(durable: Durable) -> None:
    stub = durable.stub(fail)
    durable.run(concurrently)
    assert (sorted(stub.calls), attempts) == ([("a",), ("b",)], {})


def test_synchronous_method_takes_options(durable: Durable) -> None:
    with pytest.raises(TerminalError, match="failed 3 times"):
        _ = durable.run(with_method).result
    assert attempts == {"a": [1, 2, 3]}


def test_options_are_checked_and_leave_the_step_unchanged() -> None:
    options = Gateway.fail.using(timeout=None).options
    assert (options.timeout, options.retry.tries, Gateway.fail.options.timeout) == (None, 1, 5)
    with pytest.raises(TypeError, match="timeout=0"):
        fail.using(timeout=0)


def test_wide_gather_does_not_build_a_report_for_each_result(durable: Durable, monkeypatch) -> None:
    make_report, sizes = step_reporter.make_report, list[int]()
    wide, has_reported = Service("WideGather", elsewhere=True), asyncio.Event()

    def count_steps(live, *arguments):
        sizes.append(len(live.steps) if live else 0)
        has_reported.set()
        return make_report(live, *arguments)

    @step
    async def finish(number: int) -> None:
        if number == 0:
            current_step().progress(1)  # so that there is a report to keep up to date
        await has_reported.wait()

    @wide.handler
    async def fan_out() -> None:
        await asyncio.gather(*map(finish, range(400)))

    monkeypatch.setattr(step_reporter, "make_report", count_steps)
    monkeypatch.setattr(step_reporter, "_WIDE_REPORT_DELAY_S", 3600)
    durable.serve(wide)
    durable.run(fan_out)
    assert 0 < sum(size > 8 for size in sizes) < 100
