"""A bulk retry of archived failures repeats no work, although the successes have expired."""

from contextlib import suppress

import pytest
from msgspec.structs import replace
from tests.embed.admin_requests import admin

from perdure import Object, Saga, Service, TerminalError, Workflow, handler, step
from perdure.embed.testing import engine_in_test
from perdure.engine import statistics
from perdure.node.config.model import RetentionConfig
from perdure.sdk.steps.step_options import DeclaredSteps

DAY_S = 86_400
shop = Service("LateShop", elsewhere=True)
kept = Service("LateKept", retention=30 * DAY_S, elsewhere=True)
done = list[str]()
outages = set[str]()
either_day = pytest.mark.parametrize("days", [0, 5])
either_retry = pytest.mark.parametrize("from_failure", [False, True])


@pytest.fixture(autouse=True)
def _serve(durable, monkeypatch):
    config = replace(engine_in_test._CONFIG, retention=RetentionConfig())
    monkeypatch.setattr(engine_in_test, "_CONFIG", config)
    monkeypatch.setattr(DeclaredSteps, "any_at_most_once", False)
    done.clear()
    outages.clear()
    outages.update(("card", "receipt", "ship"))
    durable.serve(shop, LateJob, LateOrder, LateAccount, kept)


@step
async def do(name: str) -> None:
    if name in outages:
        raise TerminalError(f"no {name}")
    done.append(name)


@shop.handler
async def work(name: str) -> None:
    await do(name)


@kept.handler
async def fulfil() -> None:
    await do("pack")
    await do("ship")


@shop.handler
async def relay(name: str) -> None:
    work.send("receipt")
    await LateJob(name).run()


@shop.handler
async def ignore(way: str) -> None:
    await perform(way)


@shop.handler
async def remind() -> None:
    work.using(delay=10 * DAY_S).send("receipt")


@shop.handler
async def alert(event: dict) -> None:
    await do("card")


class LateJob(Workflow, elsewhere=True):
    @handler
    async def run(self) -> None:
        await do(self.key)


class LateOrder(Workflow, elsewhere=True):
    @handler
    async def run(self, way: str) -> None:
        await perform(way)


class LateAccount(Object, elsewhere=True):
    @handler
    async def change(self, name: str) -> None:
        await do(name)


async def perform(way: str) -> None:
    match way:
        case "bill":
            try:
                await work("card")
            except TerminalError:
                await do("bill")
            work.send("receipt")
        case "relay":
            with suppress(TerminalError):
                await relay("card")
        case "pay":
            await LateJob("pay").run()
            await do("ship")
        case "child":
            await LateJob("pay").run()
            await LateJob("ship").run()
        case "saga":
            await LateJob("pay").run()
            async with Saga() as saga:
                saga.undo(do, "receipt")
                await do("ship")
        case _:
            await do(way)


def start(durable, target, *arguments, days=0):
    id = durable.client.send(target, *arguments).id
    durable.advance(seconds=5 + days * DAY_S)
    return id


def listed(durable, query):
    return admin(durable, "GET", f"/perdure/invocations?{query}")["invocations"]


def retry(durable, *, from_failure, ids=None, include=()):
    ids = ids or [each["id"] for each in listed(durable, "result=failed")]
    verb = "continue" if from_failure else "retry"
    path = f"/internal/invocations_batch_operations/{verb}"
    response = admin(durable, "POST", path, {"invocation_ids": ids, "include": include})
    durable.advance(seconds=5)
    assert not response["failed"]
    return response


def skips(response):
    return sorted(each["code"] for each in response["skipped"])


def test_longer_retention_still_lets_a_failure_continue_for_a_week(durable):
    durable.client.using(idempotency_key="order").send(fulfil)
    durable.advance(seconds=5 * DAY_S)
    outages.clear()
    assert not skips(retry(durable, from_failure=True))
    assert done == ["pack", "ship"]


def archive_notes(durable):
    problems = admin(durable, "GET", "/perdure/cluster")["problems"]
    return [(each["severity"], each["what"]) for each in problems if "allowance" in each["what"]]


def test_refused_failure_promises_nothing_and_is_noted_for_a_week(durable, monkeypatch):
    start(durable, work, "card")
    assert not archive_notes(durable)
    monkeypatch.setattr(statistics, "ARCHIVE_BYTES_PER_DAY_MAX", 0)
    refused = start(durable, work, "ship")
    promised = {each["id"]: "archived_until" in each for each in listed(durable, "result=failed")}
    assert not promised.pop(refused) and [*promised.values()] == [True]
    [(severity, what)] = archive_notes(durable)
    assert severity == "note" and "LateShop/work" in what
    durable.advance(seconds=6 * DAY_S)
    assert [each["id"] for each in listed(durable, "result=failed")] == [*promised]
    assert archive_notes(durable) == [(severity, what)]
    durable.advance(seconds=2 * DAY_S)
    assert not archive_notes(durable)


def test_failure_shows_when_it_expires_and_when_it_is_deleted(durable):
    start(durable, work, "card")
    [before] = listed(durable, "result=failed")
    assert before["archived_until"] > before["expires_at"] and "is_archived" not in before
    durable.advance(seconds=5 * DAY_S)
    [after] = listed(durable, "result=failed")
    assert after["is_archived"]
    assert [after[name] for name in ("expires_at", "archived_until")] == [
        before[name] for name in ("expires_at", "archived_until")
    ]
    durable.advance(seconds=2 * DAY_S)
    assert not listed(durable, "result=failed")


def test_archived_failure_can_be_found_and_erased(durable):
    id = start(durable, LateOrder("ada").run, "card", days=5)
    for term in ("ada", id):
        assert len(admin(durable, "GET", f"/perdure/find?q={term}")["hits"]) == 1
    assert durable.client.erase(objects=[LateOrder("ada")]).invocations == 1
    assert not listed(durable, "result=failed")


@either_day
@either_retry
def test_handled_call_is_skipped_and_a_send_is_retried(durable, days, from_failure):
    start(durable, ignore, "bill", days=days)
    outages.clear()
    assert skips(retry(durable, from_failure=from_failure)) == ["handled"]
    assert done == ["bill", "receipt"]


@either_day
@either_retry
def test_failure_that_was_handled_further_up_is_skipped(durable, days, from_failure):
    start(durable, ignore, "relay", days=days)
    outages.clear()
    assert skips(retry(durable, from_failure=from_failure)) == ["handled", "handled"]
    assert done == ["receipt"]


@pytest.mark.parametrize("way", ["bill", "relay"])
def test_handled_call_is_not_unresolved(durable, way):
    start(durable, ignore, way, days=5)
    [unresolved] = listed(durable, "result=unresolved")
    assert unresolved["result"]["message"] == "no receipt"


def test_call_of_a_failed_caller_stays_unresolved(durable):
    start(durable, ignore, "child", days=5)
    assert len(listed(durable, "result=unresolved")) == 2


@either_retry
def test_replaced_caller_counts_as_gone(durable, from_failure):
    start(durable, LateOrder("a").run, "bill", days=5)
    earlier = [each["id"] for each in listed(durable, "result=failed")]
    start(durable, LateOrder("a").run, "ship")
    outages.clear()
    assert skips(retry(durable, from_failure=from_failure, ids=earlier)) == ["handled"]
    assert done == ["bill", "receipt"]


@either_day
def test_caller_continues_after_its_failed_call(durable, days):
    id = start(durable, ignore, "child", days=days)
    outages.clear()
    assert retry(durable, from_failure=True, ids=[id])["callees"] == 1
    assert done == ["pay", "ship"] and not listed(durable, "result=failed")


@pytest.mark.parametrize("days", [0, 2])
def test_caller_gets_the_result_of_a_call_that_has_continued(durable, days):
    id = start(durable, ignore, "child", days=days)
    outages.clear()
    [child] = listed(durable, "service=LateJob&result=failed")
    admin(durable, "PATCH", f"/invocations/{child['id']}/restart-as-new?from_entry=0")
    durable.advance(seconds=5 + days * DAY_S)
    assert not skips(retry(durable, from_failure=True, ids=[id]))
    assert done == ["pay", "ship"] and not listed(durable, "result=failed")


@pytest.mark.parametrize("has_failed", [False, True])
def test_caller_is_skipped_if_a_new_call_has_replaced_its_callee(durable, has_failed):
    id = start(durable, ignore, "child", days=5)
    if not has_failed:
        outages.clear()
    start(durable, LateJob("ship").run)
    [skipped] = retry(durable, from_failure=True, ids=[id])["skipped"]
    assert skipped["code"] == "callee_skipped" and "reused its key" in skipped["reason"]


def test_recent_failure_with_calls_starts_over(durable):
    start(durable, LateOrder("a").run, "pay")
    outages.clear()
    assert not skips(retry(durable, from_failure=False))
    assert done == ["pay", "ship"]


@pytest.mark.parametrize("has_failed_again", [False, True])
def test_archived_failure_with_calls_can_only_continue(durable, has_failed_again):
    start(durable, LateOrder("a").run, "pay", days=5)
    if has_failed_again:
        assert not skips(retry(durable, from_failure=True))
    outages.clear()
    [skipped] = retry(durable, from_failure=False)["skipped"]
    assert skipped["code"] == "unverified" and "instead of starting over" in skipped["reason"]
    assert not skips(retry(durable, from_failure=True))
    assert done == ["pay", "ship"]


@pytest.mark.warns("compensation do failed")
def test_resuming_a_saga_does_not_make_it_safe_to_start_over(durable):
    start(durable, LateOrder("a").run, "saga", days=5)
    outages.clear()
    assert skips(retry(durable, from_failure=False)) == ["unverified"]
    assert done == ["pay", "receipt"]


def test_operator_can_start_over_an_unverified_failure(durable):
    start(durable, LateOrder("a").run, "pay", days=5)
    outages.clear()
    assert not skips(retry(durable, from_failure=False, include=["unverified"]))
    assert done == ["pay", "pay", "ship"]


@either_day
@either_retry
def test_late_retry_warns_that_an_object_may_have_had_newer_calls(durable, days, from_failure):
    start(durable, LateAccount("a").change, "card", days=days)
    outages.clear()
    warnings = [each["code"] for each in retry(durable, from_failure=from_failure)["warnings"]]
    assert warnings == (["newer_calls"] if days else [])
    assert done == ["card"]


@pytest.mark.parametrize("from_entry", ["", "?from_entry=0"])
def test_rerun_is_archived_for_a_period_of_its_own(durable, from_entry):
    id = start(durable, work, "card", days=5)
    rerun = admin(durable, "PATCH", f"/invocations/{id}/restart-as-new{from_entry}")
    durable.advance(seconds=5 * DAY_S)
    assert [each["id"] for each in listed(durable, "result=failed")] == [rerun["new_invocation_id"]]


def test_bulk_sends_are_archived(durable):
    durable.client.send_many(work, ["card", "ship", "receipt"])
    durable.advance(seconds=5 * DAY_S)
    assert len(listed(durable, "result=failed")) == 3


@pytest.mark.parametrize("is_shortened", [False, True])
def test_hook_archives_its_calls_until_the_retention_is_shortened(durable, is_shortened):
    start(durable, work, "open")
    hook = {"to": "service://LateShop/alert", "handlers": ["LateShop/work"]}
    admin(durable, "PUT", "/perdure/hooks/alerts", hook)
    if is_shortened:
        admin(durable, "PATCH", "/services/LateShop", {"journal_retention": "1d"})
    start(durable, work, "card", days=5)
    assert len(listed(durable, "handler=alert&result=failed")) == (not is_shortened)


@pytest.mark.parametrize(
    ("days", "reason"), [(0, "received the failure"), (5, "no longer retained")]
)
def test_reason_says_whether_the_caller_is_known_to_have_carried_on(durable, days, reason):
    start(durable, ignore, "bill", days=days)
    skipped = retry(durable, from_failure=True)["skipped"]
    [handled] = (each for each in skipped if each["code"] == "handled")
    assert reason in handled["reason"]


def test_rerun_repeats_an_expired_workflow_only_if_forced(durable):
    id = start(durable, LateOrder("a").run, "pay", days=5)
    outages.clear()
    run = durable.client.invocation(LateOrder.run, id)
    with pytest.raises(TerminalError, match=r"LateJob/pay/run runs only once.*--force"):
        run.rerun()
    run.rerun(force=True).result()
    assert done == ["pay", "pay", "ship"]


@either_retry
def test_send_that_fails_long_after_its_sender_has_expired_is_retried(durable, from_failure):
    start(durable, remind, days=11)
    outages.clear()
    assert not skips(retry(durable, from_failure=from_failure))
    assert done == ["receipt"]


@either_retry
def test_retry_warns_of_a_replaced_failure_even_after_its_record_has_expired(durable, from_failure):
    for days in (2, 6):
        durable.client.send(LateJob("card").run)
        durable.advance(seconds=5)
        durable.advance(seconds=days * DAY_S)
    report = durable.client.list(status="failed").retry(from_failure=from_failure)
    assert (report.done, report.skipped) == (1, 0)
    assert "replaced_failure" in {each.code for each in report.warnings}
