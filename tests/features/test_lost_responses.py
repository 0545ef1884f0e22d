"""A client's own retry doesn't repeat a call, even if the handler retains nothing."""

import asyncio
import time
from unittest.mock import patch

import pytest

from perdure import Embedded, Object, Service, TerminalError, Workflow, handler, step
from perdure.core.limits import ROUTE_RESULT_RETENTION_MS
from perdure.sdk.client.transport import Transport
from perdure.web.request_stream import StreamFailure

shop = Service("ForgetfulShop", elsewhere=True, retention=0)
charges: list[str] = []


@step
async def pay(customer: str) -> str:
    charges.append(customer)
    return "receipt"


@shop.handler
async def charge(customer: str) -> str:
    return await pay(customer)


@shop.handler(unique="{input:}")
async def charge_alone(customer: str) -> str:
    return await pay(customer)


@shop.handler
async def decline(customer: str) -> None:
    await pay(customer)
    raise TerminalError("declined", code=402)


class ForgetfulAccount(Object, elsewhere=True, retention=0):
    @handler
    async def charge(self, customer: str) -> str:
        return await pay(customer)


class ForgetfulRenewal(Workflow, elsewhere=True, reusable=True, retention=0):
    @handler
    async def run(self, customer: str) -> str:
        return await pay(customer)


class ForgetfulOrder(Workflow, elsewhere=True, retention=0):
    @handler
    async def run(self, customer: str) -> str:
        return await pay(customer)


TARGETS = pytest.mark.parametrize(
    "target",
    [charge, charge_alone, ForgetfulAccount("a").charge, ForgetfulRenewal("a").run],
    ids=["service", "unique", "object", "reusable workflow"],
)


@pytest.fixture(autouse=True)
def no_charges():
    charges.clear()


@pytest.fixture
def durable(durable):
    durable.serve(shop, ForgetfulAccount, ForgetfulRenewal, ForgetfulOrder)
    return durable


@pytest.fixture(scope="module")
def client():
    with Embedded(None, shop, ForgetfulAccount, ForgetfulRenewal) as client:
        yield client


@pytest.fixture
def lossy(client):
    """A client that loses its first response, and finds out once the invocation has ended."""
    exchange, lost = Transport.exchange, []

    async def lose_first_response(self, *args):
        response = await exchange(self, *args)
        if lost:
            return response
        lost.append(response)
        await asyncio.to_thread(wait_until_idle)
        return StreamFailure("timeout", "no response")

    def wait_until_idle():
        deadline = time.monotonic() + 30
        while any(each.completed_at is None for each in client.list()):
            assert time.monotonic() < deadline
            time.sleep(0.01)

    with patch.object(Transport, "exchange", lose_first_response):
        yield client
    assert lost


@TARGETS
def test_call_runs_once(lossy, target):
    assert lossy.call(target, "ada") == "receipt"
    assert charges == ["ada"]


@TARGETS
def test_send_runs_once(lossy, target):
    assert lossy.send(target, "ada").result() == "receipt"
    assert charges == ["ada"]


def test_bulk_send_runs_each_input_once(lossy):
    for handle in lossy.send_many(charge, ["ada", "bob"]):
        assert handle.result() == "receipt"
    assert sorted(charges) == ["ada", "bob"]


def test_failed_call_runs_once(lossy):
    with pytest.raises(TerminalError, match="declined"):
        lossy.call(decline, "ada")
    assert charges == ["ada"]


@TARGETS
def test_separate_calls_all_run(durable, target):
    for _ in range(2):
        durable.client.call(target, "ada")
    assert charges == ["ada", "ada"]


def test_users_keys_and_workflow_keys_are_free_immediately(durable):
    for _ in range(2):
        durable.client.using(idempotency_key="mine").call(charge, "ada")
        durable.client.call(ForgetfulOrder("a").run, "bob")
    assert charges == ["ada", "bob"] * 2


def test_result_expires_after_a_minute(durable):
    handle = durable.client.send(charge, "ada")
    durable.advance(seconds=ROUTE_RESULT_RETENTION_MS / 1000 - 1)
    assert handle.result() == "receipt"
    durable.advance(seconds=5)
    with pytest.raises(TerminalError) as caught:
        handle.result()
    assert caught.value.code == 404


@pytest.mark.parametrize("from_failure", [False, True])
def test_bulk_retry_skips_a_failure_that_is_held_only_for_its_client(durable, from_failure):
    with pytest.raises(TerminalError):
        durable.client.call(decline, "ada")
    result = durable.client.list(status="failed").retry(from_failure=from_failure)
    assert (result.failed, [each.code for each in result.skips]) == (0, ["not_retained"])
    assert charges == ["ada"]
