"""A retry warns of old idempotency keys and dropped deadlines, and then goes ahead."""

import asyncio

import pytest
from tests.embed.admin_requests import admin

from perdure import Retry, Saga, Service, TerminalError, Workflow, current_step, handler, step
from perdure.admin.api.operations import jobs
from perdure.admin.api.reruns import rerun_routes
from perdure.admin.api.reruns.risks import STEP_NAMES_MAX

shop = Service("RiskyShop", elsewhere=True)
done = list[str]()
keys = dict[str, set[str]]()
outages = set[str]()


@pytest.fixture(autouse=True)
def _serve(durable):
    for each in (done, keys, outages):
        each.clear()
    outages.add("charge")
    durable.serve(shop, Subscription)


def perform(name: str) -> None:
    keys.setdefault(name, set()).add(current_step().idempotency_key)
    if name in outages:
        raise TerminalError(f"no {name}")
    done.append(name)


@step
async def charge() -> None:
    perform("charge")


@step
async def refund() -> None:
    perform("refund")


@step
async def mail() -> None:
    perform("mail")


@step(retry=Retry(tries=2, first=13 * 3600, longest=13 * 3600))
async def insist() -> None:
    keys.setdefault("insist", set()).add(current_step().idempotency_key)
    raise ConnectionError("the provider is down")


async def decline() -> None:
    raise TerminalError(f"{current_step().idempotency_key} was declined")


async def plain() -> None:
    await charge()
    await mail()


async def patient() -> None:
    await asyncio.sleep(3 * 86_400)
    await charge()


async def insistent() -> None:
    await insist()


async def nested() -> None:
    await order("call")


async def call() -> None:
    await order("plain")


async def urgent_call() -> None:
    await urgent("plain")


async def saga() -> None:
    async with Saga() as saga:
        saga.undo(refund)
        await charge()


async def saga_with_call() -> None:
    async with Saga() as saga:
        saga.undo(order, "give_back")
        await charge()


async def give_back() -> None:
    await refund()


async def call_of_saga() -> None:
    await order("saga")


async def saga_with_child() -> None:
    async with Saga() as saga:
        saga.undo(refund)
        await Subscription("a").run("plain")


async def cancelled_saga() -> None:
    async with Saga() as saga:
        saga.undo(refund)
        await asyncio.sleep(3600)


@shop.handler
async def order(way: str) -> None:
    await globals()[way]()


@shop.handler(deadline=60)
async def urgent(way: str) -> None:
    await globals()[way]()


@shop.handler
async def fan_out(names: list[str]) -> None:
    steps = (step(name=name)(decline)() for name in names)
    await asyncio.gather(*steps, return_exceptions=True)
    raise TerminalError("an item failed")


class Subscription(Workflow, name="RiskySubscription", elsewhere=True):
    @handler
    async def run(self, way: str) -> None:
        await globals()[way]()


def fail(durable, target, argument, **wait):
    run = durable.client.send(target, argument)
    durable.advance(**wait or {"minutes": 2})
    return run


def retry(durable, code, *, from_failure=True, **filters):
    """Previews and then runs a retry, and returns the warnings with this code, which must agree."""
    selection, before = durable.client.list(status="failed", **filters), [*done]
    preview = selection.retry(from_failure=from_failure, dry_run=True)
    durable.advance(seconds=1)
    assert done == before
    report = selection.retry(from_failure=from_failure)
    durable.advance(seconds=5)
    expected, warnings = (
        {note.reason: note.count for note in each.warnings if note.code == code}
        for each in (preview, report)
    )
    assert warnings == expected
    assert not any(note.needs_review for note in report.warnings if note.code == code)
    return warnings


def old_steps(durable, **options):
    warnings = retry(durable, "old_key", **options)
    return {reason.partition(" runs again")[0]: count for reason, count in warnings.items()}


@pytest.mark.parametrize("way", ["plain", "nested"])
@pytest.mark.parametrize(("hours", "expected"), [(22, {}), (23, {"step charge": 1})])
def test_continuing_names_a_step_with_an_old_key(durable, way, hours, expected):
    fail(durable, order, way, hours=hours, minutes=1)
    outages.clear()
    assert old_steps(durable) == expected
    assert (done, len(keys["charge"])) == (["charge", "mail"], 1)


@pytest.mark.parametrize(("way", "from_failure"), [("plain", False), ("saga", True)])
def test_new_keys_need_no_warning(durable, way, from_failure):
    fail(durable, order, way, days=2)
    assert old_steps(durable, from_failure=from_failure) == {}
    assert len(keys["charge"]) == 2


def test_key_is_as_old_as_its_step(durable):
    fail(durable, Subscription("a").run, "patient", days=3, hours=1)
    assert old_steps(durable) == {}


def test_key_ages_while_its_step_is_retried(durable):
    fail(durable, order, "insistent", hours=24)
    (reason,) = retry(durable, "old_key")
    assert reason.startswith("step insist may have taken effect")


def test_key_stays_old_after_another_failure(durable):
    fail(durable, order, "plain", days=2)
    assert old_steps(durable) == old_steps(durable) == {"step charge": 1}
    outages.symmetric_difference_update({"charge", "mail"})
    assert old_steps(durable) == {"step charge": 1}
    assert old_steps(durable) == {}  # The mail was first attempted just now.


def test_delay_does_not_age_a_key(durable):
    durable.client.using(delay=2 * 86_400).send(order, "plain")
    durable.advance(days=2, minutes=1)
    assert old_steps(durable) == old_steps(durable) == {}
    assert len(keys["charge"]) == 1


@pytest.mark.warns("compensation .* failed")
@pytest.mark.parametrize("way", ["saga", "saga_with_call", "call_of_saga"])
@pytest.mark.parametrize(("hours", "expected"), [(1, []), (23, ["step refund"])])
def test_compensation_with_an_old_key_is_named(durable, way, hours, expected):
    outages.add("refund")
    fail(durable, order, way, hours=hours, minutes=1)
    outages.clear()
    assert [*old_steps(durable)] == expected
    assert (done, len(keys["refund"])) == (["refund", "charge"], 1)


@pytest.mark.warns("compensation .* failed")
def test_skipped_invocation_warns_of_the_compensation_that_it_repeats(durable):
    outages.add("refund")
    run = fail(durable, order, "cancelled_saga")
    run.cancel()
    durable.advance(hours=23, minutes=1)
    outages.clear()
    path = "/internal/invocations_batch_operations/continue"
    for route in (f"{path}/preview", path):
        report = admin(durable, "POST", route, {"invocation_ids": [run.id], "include": []})
        assert len(report["skipped"]) == 1
        assert [each["code"] for each in report["warnings"]].count("old_key") == 1
    durable.advance(seconds=5)
    assert done == ["refund"]


@pytest.mark.warns("compensation .* failed")
def test_child_warns_of_the_compensation_of_its_unselected_caller(durable):
    outages.add("refund")
    fail(durable, order, "saga_with_child", hours=23, minutes=1)
    outages.clear()
    warnings = old_steps(durable, service="RiskySubscription")
    assert ("step refund" in warnings, "refund" in done) == (True, True)


def test_numbers_in_step_names_are_masked(durable):
    names = ["charge-17", "charge-204", "charge-0b9e6c1a-77aa-4f0e-beef-1c2d3e4f5a6b"]
    fail(durable, fan_out, names, days=2)
    assert old_steps(durable) == {"step charge-#": 1}


@pytest.mark.slow
def test_report_names_a_limited_number_of_steps(durable):
    for customer in "xyz":
        fail(durable, fan_out, [f"{customer} {'i' * n}" for n in range(1, STEP_NAMES_MAX + 1)])
    durable.advance(days=2)
    report = durable.client.list(status="failed").retry(from_failure=True, dry_run=True)
    *named, rest = report.warnings
    assert len(named) == STEP_NAMES_MAX
    assert (rest.code, rest.count) == ("old_key", 2)


@pytest.mark.parametrize("verb", ["continue", "retry"])
def test_preview_that_stops_early_says_what_is_unchecked(durable, monkeypatch, verb):
    fail(durable, order, "plain")
    body = {"verb": verb, "filter": {"service": "RiskyShop"}, "dry_run": True}
    assert admin(durable, "POST", "/perdure/jobs", body)["retry"]["warnings"] == []
    monkeypatch.setattr(jobs, "JOB_PREVIEW_MS_MAX", 0)
    (note,) = admin(durable, "POST", "/perdure/jobs", body)["retry"]["warnings"]
    assert (note["code"], note["count"], note["needs_review"]) == ("unchecked", 1, False)
    assert ("idempotency keys" in note["reason"]) == (verb == "continue")


@pytest.mark.parametrize("from_failure", [False, True])
@pytest.mark.parametrize(("target", "count"), [(urgent, 1), (order, 0)])
def test_retry_says_that_it_drops_a_deadline(durable, target, count, from_failure):
    fail(durable, target, "plain")
    outages.clear()
    assert len(retry(durable, "drops_deadline", from_failure=from_failure)) == count
    assert done == ["charge", "mail"]


@pytest.mark.parametrize("from_failure", [False, True])
def test_callee_loses_its_deadline_only_if_it_continues(durable, from_failure):
    fail(durable, order, "urgent_call")
    warnings = retry(durable, "drops_deadline", from_failure=from_failure)
    assert ["RiskyShop/urgent" in reason for reason in warnings] == [True] * from_failure


@pytest.mark.warns("compensation .* failed")
@pytest.mark.parametrize("from_failure", [False, True])
def test_deadline_warning_survives_a_compensation(durable, from_failure):
    outages.add("refund")
    fail(durable, urgent, "saga")
    outages.clear()
    assert [*retry(durable, "drops_deadline", from_failure=from_failure).values()] == [1]
    assert done == ["refund", "charge"]


@pytest.mark.parametrize("query", ["from=0", "from_step=charge"])
@pytest.mark.parametrize(("target", "expected"), [(urgent, ["drops_deadline"]), (order, [])])
def test_single_rerun_warns_of_its_deadline(durable, monkeypatch, query, target, expected):
    prepare, codes = rerun_routes._prepare, []

    async def record_warnings(context, request):
        prepared = await prepare(context, request)
        codes.extend(each.code for each in prepared.warnings)
        return prepared

    monkeypatch.setattr(rerun_routes, "_prepare", record_warnings)
    run = fail(durable, target, "plain")
    admin(durable, "PATCH", f"/invocations/{run.id}/restart-as-new?{query}")
    assert codes == expected
