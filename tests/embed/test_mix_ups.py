"""Mixed-up arguments stop an invocation on a real engine, and a rerun repairs it."""

from typing import Any

import pytest

from perdure import AesGcmCodec, App, PauseForPeople, Service, signal, step, sync
from perdure.testing import Durable, Run, Stuck

fleet = Service("MixUpFleet", elsewhere=True)
sync_fleet = sync.Service("MixUpSyncFleet", elsewhere=True)
regions = list[str]()
unavailable = set[str]()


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


@pytest.fixture(params=[None, AesGcmCodec({"1": bytes(32)})], ids=["plain", "codec"])
def app(request: pytest.FixtureRequest) -> App:
    regions[:] = "ab"
    return App(fleet, sync_fleet, codec=request.param)


def resume(durable: Durable, run: Run[Any]) -> None:
    """Resumes an invocation, as an operator would after a rollback."""
    durable._do(durable._engine.admin.request("PATCH", f"/invocations/{run.id}/resume", b"", {}))


@pytest.mark.parametrize("handler", [roll_out, roll_out_sync], ids=["async", "sync"])
def test_restoring_the_order_resumes_the_invocation(
    durable: Durable, app: App, handler: Any
) -> None:
    durable.serve(app, replay="each")
    run = durable.run(handler)
    regions.reverse()
    with pytest.raises(Stuck, match=r"have moved to #2 +test_mix_ups.py"):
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
