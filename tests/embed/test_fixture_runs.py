"""The fixture tells the runs of an invocation apart, as the server does."""

from itertools import count

import pytest

from perdure import (
    Service,
    TerminalError,
    Workflow,
    continue_as_new,
    handler,
    invocation,
    signal,
    step,
)
from perdure.testing import Durable, ReplayDiffers

jobs = Service("FixtureJobs", elsewhere=True)
numbers = count()


@step
async def upload() -> None: ...


@jobs.handler
async def record(value: str) -> None: ...


@jobs.handler
async def collect(total: int, left: int) -> int:
    total += await signal("paid", int)
    if left > 1:
        continue_as_new(total, left - 1)
    return total


@jobs.handler
async def export(is_deterministic: bool) -> None:
    await record(invocation().id)
    await upload()
    await record("" if is_deterministic else str(next(numbers)))


@jobs.handler
async def approve() -> int:
    await upload()
    return await signal("paid", int)


class FixtureReport(Workflow, elsewhere=True):
    @handler
    async def run(self, is_deterministic: bool) -> int:
        await upload()
        await record("" if is_deterministic else str(next(numbers)))
        return await signal("paid", int)


@pytest.fixture(autouse=True)
def _serve(durable: Durable) -> None:
    durable.serve(jobs, FixtureReport)


def pay(run) -> None:
    run.signal("paid", 2)


@pytest.mark.slow
def test_meanwhile_is_called_in_each_run_of_a_loop(durable: Durable) -> None:
    assert {run.result for run in durable.crashes(collect, 0, 3, meanwhile=pay)} == {6}


@pytest.mark.slow
@pytest.mark.parametrize("is_workflow", [False, True])
def test_meanwhile_is_called_in_reruns(durable: Durable, is_workflow: bool) -> None:
    call = (FixtureReport("a").run, True) if is_workflow else (approve,)
    tries = set()
    for run in durable.crashes(*call, meanwhile=pay):
        again = run.rerun(from_step="upload")
        assert (run.result, again.result) == (2, 2)
        tries.add((run.tries("upload"), again.tries("upload")))
    assert tries == {(1, 1), (2, 1), (1, 2)}


def test_cancels_reaches_reruns(durable: Durable) -> None:
    outcomes = [run.rerun().outcome for run in durable.cancels(approve, meanwhile=pay)]
    assert any(isinstance(outcome, TerminalError) for outcome in outcomes)
    assert outcomes[-1] == 2


def test_only_kept_commands_of_a_rerun_may_have_other_values(durable: Durable) -> None:
    assert durable.run(export, True).rerun(from_step="upload").result is None
    durable.stub(upload, fails=[TerminalError("down")])
    failed = durable.run(export, False)
    with pytest.raises(ReplayDiffers):
        failed.rerun(from_step="upload")


def test_workflow_that_a_client_reruns_is_replayed(durable: Durable) -> None:
    durable.stub(upload, fails=[TerminalError("down")])
    started = durable.client.send(FixtureReport("a").run, False)
    started.rerun(from_step="upload")
    with pytest.raises(ReplayDiffers):
        durable.signal(started.id, "paid", 2)


def test_unfinished_invocation_is_rerun_only_with_interrupt(durable: Durable) -> None:
    run = durable.run(approve)
    with pytest.raises(TerminalError, match="interrupt") as refused:
        run.rerun()
    assert refused.value.code == 409
    rerun = run.rerun(interrupt=True)
    assert (rerun.id, run.tries("upload"), rerun.tries("upload")) == (run.id, 1, 1)
    rerun.signal("paid", 5)
    assert run.result == rerun.result == 5


def test_client_interrupts_an_invocation_from_a_step(durable: Durable) -> None:
    uploads = durable.stub(upload)
    report = durable.client.send(FixtureReport("a").run, True)
    with pytest.raises(TerminalError, match="interrupt"):
        report.rerun(from_step="record")
    assert report.rerun(from_step="record", interrupt=True) == report
    assert len(uploads.calls) == 1
    assert report.rerun(interrupt=True) == report
    assert len(uploads.calls) == 2
    report.signal("paid", 5)
    assert report.result() == 5


class FixtureDeploy(Workflow, elsewhere=True, retention=0):
    @handler
    async def run(self) -> int:
        if (code := await signal("code", int)) >= 400:
            raise TerminalError("rejected", code=code)
        return code


def test_each_run_of_a_workflow_without_retention_has_its_result(durable: Durable) -> None:
    durable.serve(FixtureDeploy)
    runs = []
    for code in (1, 2, 418):
        runs.append(durable.run(FixtureDeploy("a").run))
        assert not runs[-1].has_ended
        runs[-1].signal("code", code)
    assert [run.result for run in runs[:2]] == [1, 2]
    with pytest.raises(TerminalError, match="rejected") as raised:
        _ = runs[2].result
    assert raised.value.code == 418
    crashes = durable.crashes(FixtureDeploy("a").run, meanwhile=lambda run: run.signal("code", 3))
    assert {run.result for run in crashes} == {3}
