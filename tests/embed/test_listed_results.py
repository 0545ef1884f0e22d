"""A listed invocation has its own result for as long as it is listed, even in the archive."""

import asyncio

import pytest
from msgspec.structs import replace

from perdure import Service, TerminalError, Workflow, handler, step
from perdure.embed.testing import engine_in_test
from perdure.node.config.model import RetentionConfig

DAY_S = 86_400
billing = Service("ListedBilling", elsewhere=True)
outages = set[str]()
either_day = pytest.mark.parametrize("days", [0, 3])


class Declined(TerminalError):
    """A failure whose class must survive the archive."""


@pytest.fixture(autouse=True)
def _outage(monkeypatch):
    config = replace(engine_in_test._CONFIG, retention=RetentionConfig())
    monkeypatch.setattr(engine_in_test, "_CONFIG", config)
    outages.add("card")


@step
async def charge(name: str) -> str:
    if name in outages:
        raise Declined(f"no {name}", code=402)
    return f"paid by {name}"


@billing.handler
async def bill(name: str) -> str:
    return await charge(name)


class ListedOrder(Workflow, elsewhere=True):
    @handler
    async def run(self, name: str) -> str:
        receipt = await charge(name)
        await asyncio.sleep(60)
        return receipt


def fail(durable, target, days, **options):
    durable.serve(billing, ListedOrder)
    durable.client.using(**options).send(target, "card")
    durable.advance(seconds=5 + days * DAY_S)
    [item] = durable.client.list(status="failed")
    return item


def error_of(handle) -> TerminalError:
    with pytest.raises(TerminalError) as raised:
        handle.result(timeout=30)
    return raised.value


@pytest.mark.parametrize(("days_before", "days_after"), [(0, 0), (0, 3), (3, 0)])
def test_listed_failure_raises_its_own_error(durable, days_before, days_after):
    item = fail(durable, bill, days_before)
    durable.advance(seconds=1 + days_after * DAY_S)
    error = error_of(item)
    assert (type(error), error.code, error.message) == (Declined, 402, "no card")


@pytest.mark.anyio
async def test_async_client_reads_an_archived_result(durable_async):
    durable_async.serve(billing)
    await durable_async.client.send(bill, "card")
    await durable_async.advance(seconds=3 * DAY_S)
    [item] = await durable_async.client.list(status="failed")
    with pytest.raises(Declined):
        await item.result()


def test_archived_result_has_expired_for_a_caller_with_only_the_id(durable):
    item = fail(durable, bill, 3)
    assert error_of(durable.client.invocation(bill, item.id)).code == 404


def test_purged_result_is_unknown(durable):
    item = fail(durable, bill, 3)
    item.purge()
    assert error_of(item).code == 404


@either_day
@pytest.mark.parametrize("from_failure", [False, True])
def test_item_waits_for_a_retry_under_its_own_id(durable, days, from_failure):
    item = fail(durable, ListedOrder("ada").run, days)
    outages.clear()
    assert durable.client.list(status="failed").retry(from_failure=from_failure).done == 1
    assert item.result() == "paid by card"
    durable.advance(seconds=2 * DAY_S)
    [archived] = durable.client.list(status="succeeded")
    assert archived.result() == item.result() == "paid by card"


@pytest.mark.parametrize(
    ("target", "options"), [(bill, {"idempotency_key": "nightly"}), (ListedOrder("ada").run, {})]
)
@either_day
def test_item_never_has_the_result_of_a_newer_call_with_its_key(durable, target, options, days):
    item = fail(durable, target, days, **options)
    durable.advance(seconds=2 * DAY_S)
    newer = durable.client.using(**options).send(target, "cash")
    assert (newer.id, newer.result()) == (item.id, "paid by cash")
    [record] = durable.client.list(status="failed")
    assert type(error_of(item)) is type(error_of(record)) is Declined
    assert [each.result() for each in durable.client.list(status="succeeded")] == ["paid by cash"]
    record.purge()
    assert error_of(item).code == 404


def test_success_has_expired_once_a_newer_call_has_its_key(durable):
    durable.serve(billing)
    nightly = durable.client.using(idempotency_key="nightly")
    nightly.call(bill, "cash")
    [item] = durable.client.list(status="succeeded")
    assert item.result() == "paid by cash"
    durable.advance(seconds=2 * DAY_S)
    assert nightly.call(bill, "cheque") == "paid by cheque"
    assert error_of(item).code == 404
