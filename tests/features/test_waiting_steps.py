"""What a handler and its other steps can do while a step is backing off or about to pause."""

import asyncio

import pytest
from tests.embed.admin_requests import admin
from tests.support.polling import until

from perdure import (
    PauseForPeople,
    Pool,
    Retry,
    RetryLater,
    Service,
    TerminalError,
    current_step,
    signal,
    step,
)
from perdure.sdk.protocol import start_message
from perdure.testing import Stuck

bank = Service("WaitingBank", elsewhere=True)
calls = []


@step
async def throttled(delay: float) -> None:
    calls.append("throttled")
    raise RetryLater(delay)


@step(retry=Retry(on=OSError, tries=1))
async def transfer(mistake: str) -> int:
    calls.append(f"transfer {current_step().attempt}")
    if mistake == "result":
        return object()
    raise KeyError("iban") if mistake == "bug" else PauseForPeople("check the iban")


@step
async def slow() -> None:
    await asyncio.sleep(0.02)
    calls.append("slow")


@bank.handler
async def with_timeout(delay: float) -> str:
    try:
        await asyncio.wait_for(throttled(delay), 3)
    except TimeoutError:
        return "timed out"
    return "done"


@bank.handler
async def with_signals() -> list[int]:
    work = throttled(3600)
    received = [await signal("next", int), await signal("next", int)]
    work.cancel()
    return received


@bank.handler
async def transfer_twice(mistake: str) -> None:
    eager = transfer.using(retry=Retry(on=OSError, tries=1, first=0))
    await asyncio.gather(eager(mistake), eager(mistake), slow(), throttled(0))


@bank.handler
async def retry_for(total: float | None, tries: int | None) -> None:
    await throttled.using(retry=Retry(total=total, tries=tries, first=4, factor=1))(4)


@bank.handler(pools=[Pool("waiting-bank", concurrency=1)])
async def retry_in_pool() -> None:
    await throttled(600)


@bank.handler
async def transfer_and_back_off() -> None:
    await asyncio.gather(transfer("bug"), throttled(600))


@bank.handler
async def retry_in_cleanup() -> None:
    try:
        await asyncio.Event().wait()
    finally:
        await asyncio.gather(throttled(600), throttled(600))


@pytest.fixture(autouse=True)
def served(durable):
    calls.clear()
    durable.serve(bank)


@pytest.mark.parametrize("replay", ["once", "each"])
@pytest.mark.parametrize("delay", [0.9, 3600])
def test_timeout_fires_during_a_backoff(durable, delay, replay):
    durable.serve(bank, replay=replay)
    started_at = durable.now
    assert durable.run(with_timeout, delay).result == "timed out"
    assert (durable.now - started_at).total_seconds() < 30
    assert len(calls) <= 1 + 3 // delay


def test_step_waits_in_the_worker_if_the_server_cannot_wake_the_handler(durable, monkeypatch):
    read = start_message.read_capabilities
    monkeypatch.setattr(
        start_message, "read_capabilities", lambda fields: read(fields.keys() - {1039})
    )
    started_at = durable.now
    assert durable.run(with_timeout, 3600).result == "timed out"
    assert (durable.now - started_at).total_seconds() < 30


def test_cleanup_steps_back_off_on_the_server(durable):
    run = durable.client.send(retry_in_cleanup)
    run.cancel()
    durable.advance(seconds=2000)
    assert [each.id for each in durable.client.list(status="backing-off")] == [run.id]
    assert len(calls) == 8


def test_signals_arrive_without_an_early_retry_or_a_busy_worker(durable):
    run = durable.client.send(with_signals)
    for number in (1, 2):
        durable.advance(seconds=5)
        assert [each.id for each in durable.client.list(status="backing-off")] == [run.id]
        durable.signal(run.id, "next", number)
    assert run.result() == [1, 2]
    assert calls == ["throttled"]


@pytest.mark.parametrize("mistake", ["bug", "request", "result"])
def test_pausing_steps_wait_for_their_siblings_and_start_over_when_resumed(durable, mistake):
    run = durable.client.send(transfer_twice, mistake)
    durable.advance(seconds=5)
    assert [each.id for each in durable.client.list(status="paused")] == [run.id]
    assert calls == ["transfer 1", "transfer 1", "throttled", "slow"]
    calls.clear()
    run.resume()
    durable.advance(seconds=5)
    assert calls == ["transfer 1", "transfer 1"]


def test_pausing_step_is_not_repeated_after_a_crash(durable):
    async def crash_once():
        if len(stub.calls) == 1:
            path = f"/perdure/invocations/{current_step().invocation_id}"
            while not (await durable._read(path)).get("step_attempts"):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            durable._crash()
            await asyncio.Event().wait()

    stub = durable.stub(slow, crash_once)
    with pytest.raises(Stuck, match="transfer failed on another worker"):
        _ = durable.run(transfer_twice, "bug").result
    assert calls == ["transfer 1", "transfer 1", "throttled"]


def test_last_attempt_considers_the_total_time(durable):
    def fail(_):
        calls.append(current_step().is_last_attempt)
        raise OSError

    durable.stub(throttled, fail)
    with pytest.raises(TerminalError, match="failed 2 times"):
        _ = durable.run(retry_for, 7.9, None).result
    assert calls == [False, True]


@pytest.mark.slow
def test_fixture_skips_any_finite_number_of_delays(durable):
    with pytest.raises(TerminalError, match="failed 110 times"):
        _ = durable.run(retry_for, None, 110).result


@pytest.mark.long
def test_fixture_stops_retrying_an_endless_step_in_a_pool(durable):
    with pytest.raises(Stuck, match="step throttled has failed"):
        _ = durable.run(retry_in_pool).result


def test_existing_step_takes_only_another_retry_and_timeout():
    declared = slow.options
    changed = step(slow, retry=Retry(tries=1), timeout=7).options
    assert (changed.retry, changed.timeout, slow.options) == (Retry(tries=1), 7, declared)
    with pytest.raises(TypeError, match=r"passes name to.*slow is already a step"):
        step(slow, name="other")
    assert step(transfer, name="transfer").options == transfer.options


def test_paused_invocation_is_explained_by_the_step_that_paused_it(durable):
    run = durable.client.send(transfer_and_back_off)
    assert (
        admin(durable, "GET", f"/perdure/invocations/{run.id}/times")["failing_completion_id"] == 1
    )


@pytest.mark.slow
@pytest.mark.parametrize(("handler", "args"), [(retry_for, (None, None)), (retry_in_pool, ())])
def test_attempt_numbers_match_the_history_after_a_resume(durable, handler, args):
    async def pause_and_fail(_):
        if len(stub.calls) == 1:
            raise PauseForPeople
        detail = await until(lambda: durable._read(path), lambda found: "running_step" in found)
        calls.append((current_step().attempt, detail["reason"]["short"]))
        raise RetryLater(600)

    stub = durable.stub(throttled, pause_and_fail)
    run = durable.client.send(handler, *args)
    path = f"/perdure/invocations/{run.id}"
    run.resume()
    assert calls == [(1, "attempt 2, step 'throttled'")]
    assert admin(durable, "GET", path)["step_attempts"] == [{"step": "throttled", "failed": 2}]
    assert admin(durable, "GET", f"{path}/attempts/1")["attempts"][-1]["number"] == 2
