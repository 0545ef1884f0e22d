"""Limits that code declares, holds of pools, and the total time of retries."""

import asyncio
import json
from collections import Counter
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from tests.support.ports import free_port

from perdure import Embedded, Pool, Retry, RetryLater, Service, StepFailed, TerminalError, step
from perdure.cli.main import cli
from perdure.testing import Durable

search = Service("DeclaringSearch", elsewhere=True)
embed = Pool("embed", concurrency=2)
per_tenant = Pool("embed/{input:/tenant}", concurrency=1)
api = Pool("api")
api_of_tenant = Pool("api/{input:/tenant}")
attempts = Counter[str]()


@search.handler(pools=[embed, per_tenant])
async def index(tenant: str, seconds: int) -> None:
    await asyncio.sleep(seconds)


@step
async def request(answer: str) -> None:
    attempts[answer] += 1
    if answer != "ok" and attempts[answer] == 1:
        raise RetryLater(600, hold={"all": api, "tenant": api_of_tenant}.get(answer, answer))


@step
async def pass_time() -> None:
    await asyncio.sleep(1)


@search.handler(pools=api_of_tenant)
async def ask(tenant: str, answer: str, is_parallel: bool = False) -> None:
    await asyncio.gather(request(answer), *([pass_time()] if is_parallel else []))


@step(retry=Retry(first=100, factor=1, longest=100, total=450, jitter=0.1))
async def flaky() -> None:
    attempts["flaky"] += 1
    raise OSError("down")


@search.handler
async def give_up_step() -> str:
    try:
        await flaky()
    except StepFailed as error:
        return str(error)
    return "worked"


@search.handler(pools=api)
async def wait_for_room() -> None:
    await flaky()


@search.handler(retry=Retry(first=100, factor=1, longest=100, total=450, jitter=0), give_up=True)
async def give_up_handler() -> None:
    await asyncio.sleep(86_400)  # doesn't count
    raise OSError("down")


@search.handler(give_up=True)
async def give_up_by_default_policy() -> None:
    raise OSError("down")


@search.handler
async def retry_hourly() -> None:
    await flaky.using(retry=Retry(first=3600))()


@pytest.fixture(autouse=True)
def served(durable: Durable) -> None:
    attempts.clear()
    durable.serve(search)


def test_declared_limits_apply_to_the_pool_and_to_each_tenant(durable: Durable) -> None:
    runs = [durable.start(index, tenant, 10) for tenant in "aabc"]
    durable.advance(seconds=11)
    assert [run.has_ended for run in runs] == [True, False, True, False]


def test_operator_overrides_one_tenant(durable: Durable) -> None:
    durable.set_limit("@embed", concurrency=9)
    durable.set_limit("@embed/a", concurrency=2)
    runs = [durable.start(index, tenant, 10) for tenant in "aabb"]
    durable.advance(seconds=11)
    assert [run.has_ended for run in runs] == [True, True, True, False]


@pytest.mark.slow
@pytest.mark.parametrize("is_parallel", [False, True])
@pytest.mark.parametrize(("hold", "ended"), [("all", [False, False]), ("tenant", [False, True])])
def test_retry_later_holds_back_the_pool(
    durable: Durable, hold: str, ended: list[bool], is_parallel: bool
) -> None:
    first = durable.start(ask, "a", hold, is_parallel)
    others = [durable.start(ask, tenant, "ok") for tenant in "ab"]
    durable.advance(seconds=590)
    assert [run.has_ended for run in others] == ended
    durable.advance(seconds=20)
    assert all(run.has_ended for run in (first, *others))


def test_hold_of_another_pool_warns(durable: Durable, caplog: pytest.LogCaptureFixture) -> None:
    durable.start(ask, "a", "embed")
    assert "can't put the pool @embed" in caplog.text
    assert durable.start(index, "a", 0).has_ended


def test_total_time_of_a_step_holds_across_attempts(durable: Durable) -> None:
    began = durable.now
    assert "OSError: down" in durable.run(give_up_step).result
    assert attempts["flaky"] == 5
    assert 400 < (durable.now - began).total_seconds() < 450


def test_total_time_of_a_handler_counts_from_its_last_progress(durable: Durable) -> None:
    run = durable.start(give_up_handler)
    durable.advance(days=1, seconds=390)
    assert not run.has_ended
    durable.advance(seconds=20)
    assert isinstance(run.outcome, TerminalError)


def test_give_up_applies_to_the_default_policy(durable: Durable) -> None:
    run = durable.start(give_up_by_default_policy)
    durable.advance(hours=2)
    assert isinstance(run.outcome, TerminalError)


def test_default_maximum_delay_does_not_shorten_the_first(durable: Durable) -> None:
    durable.start(retry_hourly)
    durable.advance(hours=2, minutes=30)
    assert attempts["flaky"] == 3


def test_step_gets_one_attempt_after_an_outage_beyond_its_total_time(durable: Durable) -> None:
    run = durable.start(wait_for_room)
    durable.set_limit("@api", concurrency=0)  # keeps the next attempt from starting
    durable.advance(hours=1)
    durable.set_limit("@api")
    assert "OSError: down" in str(run.outcome)
    assert attempts["flaky"] == 2


def test_resumed_step_runs_after_its_total_time(durable: Durable) -> None:
    prices, shop = dict[str, int](), Service("ResumedShop", elsewhere=True)

    @step(retry=Retry(on=OSError, total=600))
    async def look_up() -> int:
        return prices["tea"]

    @shop.handler
    async def quote() -> int:
        return await look_up()

    durable.serve(shop)
    run = durable.client.send(quote)
    durable.advance(hours=2)
    assert run.describe().status == "paused"
    prices["tea"] = 3
    run.resume()
    assert run.result() == 3


@pytest.mark.slow
def test_operator_overrides_a_default_and_returns_to_it(tmp_path: Path) -> None:
    other = Service("OtherSearch", elsewhere=True)

    @other.handler(pools=Pool("embed", concurrency=4, rate="100/s"))
    async def reindex() -> None: ...

    async def main(address: str) -> None:
        async def limits(*arguments: str) -> Result:
            command = ["limits", *arguments, "--admin-url", f"http://{address}"]
            return await asyncio.to_thread(CliRunner().invoke, cli, command)

        async def rule() -> dict[str, object]:
            return json.loads((await limits("list", "--json")).stdout)["rules"][0]

        async with Embedded(tmp_path, search, other, admin=address):
            default = await rule()
            assert (default["concurrency"], default["rate"]) == (2, "100/1s")  # the strictest
            assert "code (DeclaringSearch, OtherSearch)" in (await limits("list")).stdout
            assert (await limits("remove", "@embed")).exit_code != 0
            await limits("set", "@embed", "--concurrency", "50")
        async with Embedded(tmp_path, other, admin=address):
            override = await rule()
            assert (override["concurrency"], "OtherSearch" in override["overrides"]) == (50, True)
            await limits("remove", "@embed")
            assert "OtherSearch" in (await rule())["declared_by"]

    asyncio.run(main(f"127.0.0.1:{free_port()}"))


def test_bulk_pause_reports_queued_calls(durable: Durable) -> None:
    for _ in range(3):
        durable.start(index, "a", 10)
    for dry_run in (True, False):
        result = durable.client.list(service=search).pause(dry_run=dry_run)
        assert (result.done, result.skipped, result.skips[0].code) == (1, 2, "pending")
