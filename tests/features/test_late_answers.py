"""An answer that was meant for one workflow never reaches the next one with the same key."""

import asyncio

import pytest

from perdure import TerminalError, Workflow, handler, promise, step

outages = set[str]()


@step
async def ask() -> None:
    if outages:
        raise TerminalError("the mail server is down")


class LateRefund(Workflow, elsewhere=True):
    approved = promise(bool)

    @handler
    async def run(self, way: str = "wait") -> bool:
        await ask()
        if way == "ignore":
            return False
        if way == "peek":
            return bool(await self.approved.peek())
        try:
            return await asyncio.wait_for(self.approved, 3600)
        except TimeoutError:
            return False

    @handler
    async def approve(self) -> None:
        await self.approved.resolve(True)


refund = LateRefund("fair")


@pytest.fixture
def client(durable):
    outages.clear()
    durable.serve(LateRefund)
    return durable.client


def assert_refused(client):
    with pytest.raises(TerminalError, match="not running") as refusal:
        client.call(refund.approve)
    assert refusal.value.code == 404


@pytest.mark.parametrize("way", ["wait", "peek"])
def test_answer_to_an_expired_workflow_is_refused(durable, client, way):
    assert not client.call(refund.run, way)
    durable.advance(days=2)
    assert_refused(client)
    run = client.send(refund.run)
    durable.advance(minutes=1)
    assert not client.list(status="failed").retry(from_failure=False).done
    assert not run.result()


def test_next_workflow_accepts_its_own_answer(durable, client):
    client.call(refund.run)
    durable.advance(days=2)
    run = client.using(delay=60).send(refund.run)
    client.call(refund.approve)
    assert run.result()


@pytest.mark.parametrize("history", ["none", "no promises", "forgotten", "purged", "key purged"])
def test_early_answer_is_kept(durable, client, history):
    if history != "none":
        client.call(refund.run, "ignore" if history == "no promises" else "peek")
    if history != "purged":
        durable.advance(days=2)
    if history == "forgotten":
        durable.advance(days=31)
    if history in ("purged", "key purged"):
        client.list(service="LateRefund", key="fair").purge()
    client.call(refund.approve)
    durable.advance(days=5)
    assert client.call(refund.run)


def test_answer_to_a_workflow_that_failed_before_it_waited_is_refused(durable, client):
    outages.add("mail")
    client.send(refund.run)
    durable.advance(days=2)
    assert_refused(client)
