"""No send vanishes, or merges with a job that it wasn't meant to join."""

import asyncio
from datetime import timedelta

import pytest
from tests.embed.admin_requests import admin

from perdure import Object, Service, TerminalError, Workflow, handler, promise, state, step

hooks = Service("LostSendHooks", elsewhere=True)
done = list[str]()


@step
async def do(action: str) -> None:
    done.append(action)


class Rollout(Workflow, reusable=True, elsewhere=True):
    version = state("")
    approved = promise(bool)

    @handler
    async def run(self, version: str) -> str:
        self.version = version
        await self.approved
        return self.version

    @handler
    async def approve(self) -> None:
        await self.approved.resolve(True)


class Shipping(Workflow, elsewhere=True):
    @handler
    async def run(self) -> None:
        await do("ship")


@hooks.handler
async def release(version: str) -> None:
    await Rollout("web").run.send(version).result()


@hooks.handler
async def forward(event: str) -> None:
    Rollout("web").approve.using(idempotency_key=event).send()


@hooks.handler
async def ship(order: str) -> None:
    Shipping(order).run.send()


@hooks.handler(unique="{input:/account}", deadline=600)
async def sync(account: str, seconds: int = 0) -> None:
    await do("sync")
    await asyncio.sleep(seconds)


@pytest.fixture
def client(durable):
    done.clear()
    durable.serve(hooks, Rollout, Shipping)
    return durable.client


def count_failures(durable, service="Rollout"):
    durable.advance(minutes=1)
    return len([*durable.client.list(service=service, status="failed")])


def test_refused_start_is_a_failure_and_leaves_the_workflow_alone(durable, client):
    first = client.send(Rollout("web").run, "v1")
    durable.advance(minutes=1)
    with pytest.raises(TerminalError, match="already invoked"):
        client.call(release, "v2")
    assert count_failures(durable) == 1
    client.list(service="Rollout", status="failed").retry()
    durable.advance(days=40)
    assert count_failures(durable) == 0
    client.call(Rollout("web").approve)
    assert first.result() == "v1"


def test_refused_send_does_not_use_up_its_idempotency_key(durable, client):
    for _ in range(2):
        client.call(forward, "event-1")
        assert count_failures(durable) == 1
    run = client.send(Rollout("web").run, "v1")
    client.call(forward, "event-1")
    assert (run.result(), count_failures(durable)) == ("v1", 0)


def test_second_start_of_an_ordinary_workflow_is_only_a_duplicate(durable, client):
    client.call(ship, "17")
    client.call(ship, "17")
    assert (count_failures(durable, "Shipping"), done) == (0, ["ship"])


def test_empty_workflow_key_is_refused(durable, client):
    with pytest.raises(ValueError, match="empty key"):
        client.send(Shipping("").run)
    with pytest.raises(TerminalError, match="empty key"):
        client._runner.run(client._client.request("POST", "/Shipping//run", b"", {}))
    client.send(ship, "")
    durable.advance(minutes=1)
    assert ([each.status for each in client.list()], done) == (["paused"], [])


def test_object_may_have_an_empty_key(durable):
    class KeyedStock(Object, elsewhere=True):
        @handler
        async def count(self) -> int:
            return 1

    durable.serve(KeyedStock)
    assert durable.client.call(KeyedStock("").count) == 1


def test_shared_job_starts_when_its_earliest_call_is_due(durable, client):
    for delay in (86_400, 3600, 7200):
        client.using(delay=delay).send(sync, "acme")
    durable.advance(minutes=59)
    assert not done
    durable.advance(minutes=2)
    assert done == ["sync"]
    durable.advance(days=2)
    assert done == ["sync"]


@pytest.mark.parametrize("is_absolute", [False, True])
def test_joining_moves_a_relative_deadline(durable, client, is_absolute):
    deadline = durable.now + timedelta(days=2) if is_absolute else 600
    client.using(delay=86_400, deadline=deadline).send(sync, "acme", 3600)
    client.send(sync, "acme")
    durable.advance(minutes=61)
    assert [each.status for each in client.list()] == ["succeeded" if is_absolute else "cancelled"]


def test_starting_a_call_early_moves_its_deadline(durable, client):
    client.using(delay=86_400, deadline=600).send(sync, "acme", 3600)
    admin(durable, "POST", "/perdure/jobs", {"verb": "start", "filter": {"handler": "sync"}})
    durable.advance(minutes=11)
    assert [each.status for each in client.list()] == ["cancelled"]
