"""Reusable workflows, from the SDK to the engine."""

import asyncio
from pathlib import Path

import pytest

from perdure import (
    AlreadyRunning,
    Embedded,
    Object,
    Schedule,
    Service,
    TerminalError,
    Unique,
    Workflow,
    handler,
    promise,
    state,
)
from perdure.testing import Durable

fleet = Service("ReusableFleet", elsewhere=True)


class Rollout(Workflow, reusable=True, elsewhere=True):
    version = state("")
    approved = promise(bool)

    @handler(labels={"version": "{input:/version}"})
    async def run(self, version: str, needs_approval: bool = False) -> str:
        previous, self.version = self.version, version
        if needs_approval:
            await self.approved
        if version.startswith("bad"):
            raise TerminalError("the health check failed")
        return previous + version

    @handler
    async def approve(self) -> None:
        await self.approved.resolve(True)

    @handler
    async def status(self) -> str:
        return self.version

    @handler(unique=Unique())
    async def watch(self) -> None:
        await asyncio.sleep(3600)


class Nightly(Workflow, reusable=True, elsewhere=True):
    @handler(schedule=Schedule(every=60, key="all"))
    async def run(self) -> None:
        await asyncio.sleep(1)


@fleet.handler
async def roll_out_twice() -> list[str]:
    started = Rollout("web").run.send("1", needs_approval=True)
    await Rollout("web").approve()
    return [await started.result(), await Rollout("web").run("2"), await Rollout("web").status()]


def test_key_is_used_again(durable: Durable) -> None:
    durable.serve(Rollout)
    web, client = Rollout("web"), durable.client
    with pytest.raises(TerminalError, match="not running"):
        client.call(web.status)
    first = durable.run(web.run, "1")
    assert durable.run(web.status).result == "1"
    for deliver in (client.call, client.send):
        with pytest.raises(TerminalError, match="not running") as raised:
            deliver(web.approve)
        assert raised.value.code == 404
    second = durable.start(web.run, "2", needs_approval=True)
    for deliver in (client.call, client.send):
        with pytest.raises(AlreadyRunning):
            deliver(web.run, "3")
    assert client.lookup(web.run).id == second.id != first.id
    client.send(web.approve)
    assert (second.result, client.invocation(web.run, first.id).result()) == ("2", "1")
    with pytest.raises(TerminalError, match="used again"):
        first.rerun()


def test_unique_key_is_looked_up_in_the_latest_use(durable: Durable) -> None:
    durable.serve(Rollout)
    web, client = Rollout("web"), durable.client
    first = durable.start(web.run, "1", needs_approval=True)
    old = client.send(web.watch)
    client.send(web.approve)
    assert first.result == "1"
    durable.start(web.run, "2", needs_approval=True)
    new = client.send(web.watch)
    assert client.lookup(web.watch, unique="").id == new.id != old.id


def test_idempotency_key_identifies_a_use(durable: Durable) -> None:
    durable.serve(Rollout)
    results = [
        durable.client.using(idempotency_key=key, scope="acme").call(Rollout("web").run, version)
        for key, version in ("a1", "b2", "a3")
    ]
    assert results == ["1", "2", "1"]
    assert durable.client.lookup(Rollout("web").run, scope="acme").result() == "2"


def test_rerun_of_a_parent_starts_nothing_again(durable: Durable) -> None:
    durable.serve(Rollout, fleet)
    run = durable.run(roll_out_twice)
    assert run.result == ["1", "2", "2"]
    rerun = run.rerun(from_step="Rollout/run#last")
    assert rerun.result == ["1", "2", "2"]
    assert len([*durable.client.list(service="Rollout", handler="run")]) == 2


def test_schedule_uses_the_same_key(durable: Durable) -> None:
    durable.serve(Nightly)
    durable.run_schedules()
    durable.advance(seconds=190)
    assert len([*durable.client.list(service="Nightly", handler="run")]) >= 3


def test_only_workflows_are_reusable() -> None:
    with pytest.raises(TypeError, match="only for workflows"):
        type("Stock", (Object,), {}, reusable=True)
    with pytest.raises(TypeError, match="only for workflows"):
        Service("Shop", reusable=True, elsewhere=True)


@pytest.mark.slow
def test_retry_and_erasure_tell_uses_apart(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Embedded(tmp_path, Rollout) as client:
            web, ids = Rollout("web"), []
            for version in ("bad1", "bad2"):
                started = await client.send(web.run, version)
                ids.append(started.id)
                with pytest.raises(TerminalError):
                    await started.result()
                assert await client.call(web.status) == version
            await client.list(service="Rollout", handler="run", key="web").retry(from_failure=False)
            with pytest.raises(TerminalError):
                await (await client.lookup(web.run)).result()
            assert (await client.erase(labels={"version": "bad1"})).invocations == 1
            assert await client.call(web.status) == "bad2"
            assert await client.call(web.run, "3") == "3"
            assert len([each async for each in client.list(key="web")]) == 4
            await client.erase(objects=[web])
            assert not [each async for each in client.list(key="web")]
            with pytest.raises(TerminalError, match="no workflow"):
                await client.lookup(web.run)

    asyncio.run(scenario())
