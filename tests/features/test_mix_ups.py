"""Mixed-up arguments stop an invocation on a real engine, until an operator steps in."""

import asyncio
from typing import Any

import pytest

from perdure import AesGcmCodec, App, PauseForPeople, Service, signal, step, sync
from perdure.testing import Durable, Run, Stuck

fleet = Service("MixUpFleet", elsewhere=True)
sync_fleet = sync.Service("MixUpSyncFleet", elsewhere=True)
regions = list[str]()
unavailable = set[str]()
polls = list[int]()


@step
async def deploy(region: str) -> str:
    if region in unavailable:
        raise PauseForPeople("the region is unavailable")
    return region


@sync.step
def deploy_sync(region: str) -> str:
    return region


@fleet.handler
async def roll_out() -> dict[str, str]:
    results = {}
    for region in regions:
        results[region] = await deploy(region)
        if len(results) == 2:
            await signal("go", bool)
    return results


@sync_fleet.handler
def roll_out_sync() -> dict[str, str]:
    results = {}
    for region in regions:
        results[region] = deploy_sync(region)
        if len(results) == 2:
            sync.signal("go", bool)
    return results


@step
async def restart(region: str) -> None: ...


@fleet.handler
async def drain(region: str) -> None: ...


@fleet.handler
async def restart_all() -> None:
    await asyncio.gather(*map(drain, regions))
    for region in regions:
        await restart(region)
    await signal("go", bool)


@step
async def poll(waited: int) -> int:
    polls.append(waited)
    if str(len(polls)) in unavailable:
        raise PauseForPeople("the job is unavailable")
    return len(polls)


@fleet.handler
async def wait_for_job() -> None:
    started = len(polls)  # like a clock, this advances with real work but not during a replay
    while await poll(len(polls) - started) < 12:
        pass


@pytest.fixture(params=[None, AesGcmCodec({"1": bytes(32)})], ids=["plain", "codec"])
def app(request: pytest.FixtureRequest) -> App:
    regions[:] = "ab"
    unavailable.clear()
    polls.clear()
    return App(fleet, sync_fleet, codec=request.param)


def resume(durable: Durable, run: Run[Any], query: str = "") -> None:
    """Resumes an invocation, as an operator would after a rollback."""
    path = f"/invocations/{run.id}/resume{query}"
    durable._do(durable._engine.admin.request("PATCH", path, b"", {}))


@pytest.mark.parametrize("handler", [roll_out, roll_out_sync], ids=["async", "sync"])
def test_restoring_the_order_resumes_the_invocation(
    durable: Durable, app: App, handler: Any
) -> None:
    durable.serve(app, replay="each")
    run = durable.run(handler)
    regions.reverse()
    with pytest.raises(Stuck, match=r"have moved to #3 +test_mix_ups.py"):
        run.signal("go", True)
        _ = run.result
    regions.reverse()
    resume(durable, run)
    assert run.result == {"a": "a", "b": "b"}


def test_result_of_an_interrupted_step_never_reaches_another_item(
    durable: Durable, app: App
) -> None:
    durable.serve(app)
    unavailable.add("a")
    run = durable.start(roll_out)
    unavailable.clear()
    regions.reverse()
    resume(durable, run)
    with pytest.raises(Stuck, match="mixed up"):
        _ = run.result
    assert run.journal == ["step deploy", "step results were mixed up"]
    regions.reverse()
    resume(durable, run)
    with pytest.raises(Stuck, match="Rerun the invocation"):
        _ = run.result
    rerun = run.rerun(interrupt=True)
    rerun.signal("go", True)
    assert rerun.result == {"a": "a", "b": "b"}


def test_rerun_compares_the_steps_that_it_keeps(durable: Durable, app: App) -> None:
    durable.serve(app)
    regions[:] = "abc"
    run = durable.run(roll_out)
    run.signal("go", True)
    regions[:] = "bac"
    with pytest.raises(Stuck, match="have moved"):
        _ = run.rerun(from_step="deploy#3").result


def test_reordered_calls_with_equal_results_continue(durable: Durable, app: App) -> None:
    durable.serve(app, replay="never")
    run = durable.run(restart_all)
    durable.advance(hours=1)
    regions.reverse()
    run.signal("go", True)
    assert run.result is None


@pytest.mark.parametrize("failing", [["2"], ["6"], ["3", "7"]], ids=" and ".join)
def test_loop_that_passes_a_measurement_continues(
    durable: Durable, app: App, failing: list[str]
) -> None:
    durable.serve(app, replay="never")
    unavailable.update(failing)
    run = durable.start(wait_for_job)
    for _ in failing:
        resume(durable, run)
        durable.advance(seconds=1)
    assert run.result is None
    assert polls.count(1) == len(failing) + 1


@pytest.mark.parametrize("handler", [roll_out, roll_out_sync], ids=["async", "sync"])
def test_operator_accepts_a_mismatch_for_the_rest_of_the_run(
    durable: Durable, app: App, handler: Any
) -> None:
    durable.serve(app, replay="each")
    run = durable.run(handler)
    regions[:] = "bacd"
    with pytest.raises(Stuck, match="--accept-arguments"):
        run.signal("go", True)
        _ = run.result
    resume(durable, run, "?accept_arguments=true")
    assert run.result == {"b": "a", "a": "b", "c": "c", "d": "d"}
    with pytest.raises(Stuck, match="have moved"):
        _ = run.rerun(from_step=f"{run.journal[0].removeprefix('step ')}#4").result


def test_acceptance_does_not_cover_later_steps(durable: Durable, app: App) -> None:
    durable.serve(app)
    regions[:] = "abcde"
    unavailable.add("e")
    run = durable.run(roll_out)
    resume(durable, run, "?accept_arguments=true")
    with pytest.raises(Stuck, match="unavailable"):
        run.signal("go", True)
        _ = run.result
    regions[:] = "badce"
    resume(durable, run)
    with pytest.raises(Stuck, match="have moved to #8"):
        _ = run.result


def test_acceptance_passes_the_marker_of_a_mix_up(durable: Durable, app: App) -> None:
    durable.serve(app)
    unavailable.add("a")
    run = durable.start(roll_out)
    unavailable.clear()
    regions[:] = "bac"
    resume(durable, run)
    with pytest.raises(Stuck, match="no order can match"):
        _ = run.result
    resume(durable, run, "?accept_arguments=true")
    durable.advance(hours=1)
    run.signal("go", True)
    assert run.result == {"b": "b", "a": "a", "c": "c"}
