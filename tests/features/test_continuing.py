"""Continuing from a failure repeats no completed step, and keeps the failed step's key."""

import asyncio
import sqlite3
from collections import Counter
from contextlib import closing, suppress
from datetime import timedelta

import pytest
from tests.embed.admin_requests import admin

from perdure import (
    Object,
    Retry,
    Saga,
    Service,
    TerminalError,
    Workflow,
    create_step_table,
    current_step,
    handler,
    now,
    sleep_until,
    state,
    step,
    sync,
)
from perdure.admin.api.reruns import verdicts
from perdure.admin.api.reruns.retry_messages import RetryOptions
from perdure.sdk.steps.step_options import DeclaredSteps

shop = Service("ContinuedShop", elsewhere=True)
blocking = sync.Service("ContinuedBlockingShop", elsewhere=True)
done = list[str]()
keys = dict[str, list[str]]()
outages = set[str]()
stalls = set[str]()


@pytest.fixture(autouse=True)
def _serve(durable, monkeypatch):
    monkeypatch.setattr(DeclaredSteps, "any_at_most_once", False)
    for each in (done, keys, outages, stalls):
        each.clear()
    outages.add("mail")
    durable.serve(shop, blocking, Invoice, Account)


def perform(name: str) -> None:
    keys.setdefault(name, []).append(current_step().idempotency_key)
    if name in outages:
        raise TerminalError(f"no {name}")
    if name in stalls:
        raise ConnectionError(f"no {name} yet")
    done.append(name)


@step(retry=Retry(first=600))
async def do(name: str) -> None:
    perform(name)


@step(at_most_once=True, retry=Retry(tries=1))
async def do_at_most_once(name: str) -> None:
    perform(name)


async def plain() -> None:
    await do("charge")
    await do("mail")


async def wrapped() -> None:
    outages.add("coupon")
    with suppress(TerminalError):
        await do("coupon")
    try:
        await plain()
    except TerminalError as error:
        raise TerminalError("the order failed") from error


async def own_error() -> None:
    await do("charge")
    if "mail" in outages:
        raise TerminalError("no address")
    await do("mail")


async def bug() -> None:
    await do("charge")
    if "mail" in outages:
        raise KeyError("address")
    await do("mail")


async def gathered() -> None:
    await asyncio.gather(do("mail"), do("charge"))


async def gathered_calls() -> None:
    results = await asyncio.gather(job("mail"), job("charge"), return_exceptions=True)
    if any(results):
        raise TerminalError("an item failed")


async def grouped() -> None:
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(do("charge"))
            group.create_task(do("mail"))
    except* TerminalError:
        raise TerminalError("an item failed") from None


async def after_saga() -> None:
    async with Saga() as saga:
        saga.undo(do, "refund")
        await do("charge")
    await do("mail")


async def after_at_most_once() -> None:
    await do_at_most_once("charge")
    await do("mail")


async def call() -> None:
    await order("plain")


async def urgent_call() -> None:
    await urgent("plain")


async def refunded_workflow() -> None:
    try:
        await Invoice("a").run("plain")
    except TerminalError:
        await do("refund")
        raise


async def sent() -> None:
    job.send("mail")
    if outages:
        raise TerminalError("no stock")
    await do("charge")


async def sent_by_callee() -> None:
    await relay("mail")
    if outages:
        raise TerminalError("no stock")
    await do("charge")


async def sent_in_saga() -> None:
    async with Saga() as saga:
        saga.undo(do, "refund")
        await sent()


async def attached() -> None:
    await Invoice("a").run.send("plain").result()


async def attached_service() -> None:
    await order.send("plain").result()


async def refunded_attached() -> None:
    try:
        await attached()
    except TerminalError:
        await do("refund")
        raise


async def attached_in_saga() -> None:
    async with Saga() as saga:
        saga.undo(do, "refund")
        await attached()


async def beside_saga() -> None:
    async def book() -> None:
        async with Saga() as saga:
            saga.undo(do, "refund")
            await asyncio.sleep(10)

    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(do("mail"))
            group.create_task(book())
    raise TerminalError("an item failed")


async def undone_by_handler() -> None:
    async with Saga() as saga:
        saga.undo(order, "refund_and_notify")
        await plain()


async def refund_and_notify() -> None:
    await do("refund")
    await do("notify")


async def nested_sagas() -> None:
    async with Saga() as saga:
        saga.undo(do, "release")
        await compensated()


async def two_compensations() -> None:
    async with Saga(continue_on_error=True) as saga:
        saga.undo(do, "release")
        saga.undo(do, "refund")
        await plain()


async def one_object_twice() -> None:
    await asyncio.gather(Account("a").audit(), Account("a").audit(), return_exceptions=True)
    raise TerminalError("an item failed")


async def send_of_saga() -> None:
    await order.send("call_in_saga").result()


async def call_of_saga() -> None:
    await order("call_in_saga")


async def deep_call() -> None:
    await order("workflow")


async def workflow() -> None:
    await Invoice("a").run("call")


async def keyed() -> None:
    await order.using(idempotency_key="a")("plain")


async def object_call() -> None:
    await Account("a").bill()


async def blocking_call() -> None:
    await order_blocking.start()


async def timed() -> None:
    await do("charge")
    try:
        async with asyncio.timeout(60):
            await do("mail")
    except TimeoutError:
        raise TerminalError("too slow") from None


async def until_tomorrow() -> None:
    await asyncio.gather(sleep_until(now() + timedelta(days=1)), plain())


async def for_a_day() -> None:
    await asyncio.gather(asyncio.sleep(timedelta(days=1).total_seconds()), plain())


async def timed_call() -> None:
    try:
        await asyncio.wait_for(order("plain"), 60)
    except TimeoutError:
        raise TerminalError("too slow") from None


async def compensated() -> None:
    await do("quote")
    async with Saga() as saga:
        saga.undo(do, "refund")
        await plain()


async def compensated_call() -> None:
    await do("greet")
    await order("compensated")


async def call_in_saga() -> None:
    async with Saga() as saga:
        saga.undo(do, "refund")
        await order("plain")


async def compensated_call_in_saga() -> None:
    async with Saga() as saga:
        saga.undo(do, "release")
        await order("compensated")


async def workflow_in_saga() -> None:
    async with Saga() as saga:
        saga.undo(do, "refund")
        await Invoice("a").run("plain")


async def refunded() -> None:
    try:
        await plain()
    except TerminalError:
        await do("refund")
        raise


async def refunded_by_caller() -> None:
    try:
        await order("plain")
    except TerminalError:
        await do("refund")
        raise


async def looped() -> None:
    results = [*await asyncio.gather(do("mail"), return_exceptions=True), await do("charge")]
    if any(results):
        raise TerminalError("an item failed")


async def cancels_its_send() -> None:
    delivery = job.using(delay=3600).send("deliver")
    try:
        await do("mail")
    except TerminalError:
        await delivery.cancel()
        raise


async def saga_cancels_its_send() -> None:
    async with Saga() as saga:
        saga.undo(job.using(delay=3600).send("deliver").cancel)
        await do("mail")


async def saga_cancels_an_earlier_send() -> None:
    delivery = job.using(delay=3600).send("deliver")
    await do("quote")
    async with Saga() as saga:
        saga.undo(delivery.cancel)
        await do("mail")


async def two_sagas() -> None:
    async with Saga() as saga:
        saga.undo(do, "release")
        await do("book")
    await compensated()


async def patient_once() -> None:
    try:
        await job("mail")
    except TerminalError:
        if len(keys["mail"]) > 1:  # stands for a deploy between the two failures
            await asyncio.sleep(3600)
        raise


async def unsure() -> None:
    await do("charge")
    await do_at_most_once("mail")


async def two_calls() -> None:
    await asyncio.gather(order("plain"), order("refunded"))


@shop.handler(retry=Retry(tries=1), give_up=True)
async def order(way: str) -> None:
    await globals()[way]()


@shop.handler(deadline=60)
async def urgent(way: str) -> None:
    await globals()[way]()


@shop.handler
async def job(name: str) -> None:
    await do(name)


@shop.handler
async def relay(name: str) -> None:
    job.send(name)


@blocking.handler
def order_blocking() -> None:
    sync.wait(do("charge"))
    sync.wait(do("mail"))


class Invoice(Workflow, name="ContinuedInvoice", elsewhere=True):
    @handler
    async def run(self, way: str) -> None:
        await globals()[way]()


class Account(Object, name="ContinuedAccount", elsewhere=True):
    events = state(factory=list[str])

    @handler
    async def bill(self) -> None:
        self.events.append("started")
        await plain()
        self.events.append("billed")

    @handler
    async def audit(self) -> None:
        count = len(self.events)
        await do("mail")
        self.events.append(f"{count} events")

    @handler
    async def note(self, event: str) -> list[str]:
        self.events.append(event)
        return self.events


def fail(durable, target, *arguments):
    run = durable.client.send(target, *arguments)
    durable.advance(minutes=2)
    assert "succeeded" not in {each.status for each in durable.client.list() if each.id == run.id}
    return run


def recover(durable, **filters):
    """Ends the outages, continues every failed invocation, and returns the report."""
    outages.clear()
    stalls.clear()
    return continue_failed(durable, **filters)


def continue_failed(durable, **filters):
    selection = durable.client.list(**{"status": "failed", **filters})
    before = [*done]
    forecast = selection.retry(from_failure=True, dry_run=True)
    assert done == before
    report = selection.retry(from_failure=True)
    durable.advance(seconds=5)
    assert (forecast.done, forecast.callees, report.failed) == (report.done, report.callees, 0)
    return report


def needing_review(report):
    return {skip.code for skip in report.skips if skip.needs_review}


def statuses(durable):
    return Counter(each.status for each in durable.client.list())


def check_finished(durable, report, callees=0):
    assert (report.done, report.callees, needing_review(report)) == (1, callees, set())
    assert sorted(done) == ["charge", "mail"]
    assert len({*keys["mail"]}) == 1
    assert {*statuses(durable)} <= {"failed", "succeeded", "cancelled"}
    assert continue_failed(durable).done == 0


@pytest.mark.parametrize("is_workflow", [False, True])
@pytest.mark.parametrize(
    "way", ["plain", "wrapped", "own_error", "gathered", "grouped", "after_saga"]
)
def test_only_the_unfinished_steps_run(durable, way, is_workflow):
    fail(durable, Invoice("b").run if is_workflow else order, way)
    check_finished(durable, recover(durable))
    assert statuses(durable)["succeeded"] == 1


@pytest.mark.parametrize("way", ["bug", "after_at_most_once"])
def test_handler_continues_after_giving_up_or_an_at_most_once_step(durable, way):
    fail(durable, order, way)
    check_finished(durable, recover(durable))


@pytest.mark.parametrize(
    ("way", "callees"),
    [
        ("call", 1),
        ("workflow", 2),
        ("deep_call", 3),
        ("keyed", 1),
        ("object_call", 1),
        ("blocking_call", 1),
        ("gathered_calls", 1),
        ("attached", 1),
        ("attached_service", 1),
    ],
)
def test_failed_calls_continue_with_their_caller(durable, way, callees):
    fail(durable, order, way)
    check_finished(durable, recover(durable), callees)
    assert statuses(durable)["succeeded"] == callees + 1 + (way == "gathered_calls")


@pytest.mark.parametrize("way", ["plain", "deep_call", "object_call", "attached_service"])
def test_key_survives_several_failures(durable, way):
    fail(durable, order, way)
    assert continue_failed(durable).done == continue_failed(durable).done == 1
    assert recover(durable).done == 1
    assert done == ["charge", "mail"]
    assert keys["mail"] == keys["mail"][:1] * 4


@step(retry=Retry(tries=1))
async def connect() -> None:
    raise ConnectionError("down")


async def unconnected() -> None:
    await connect()


@pytest.mark.parametrize("way", ["unconnected", "bug"])
def test_continued_run_logs_its_failure_as_a_new_error(durable, caplog, way):
    fail(durable, order, way)
    for _ in range(2):
        caplog.clear()
        continue_failed(durable)
        records = [each for each in caplog.records if each.name == "perdure.handlers"]
        assert [(each.levelname, bool(each.exc_info)) for each in records] == [("ERROR", True)]


@pytest.mark.parametrize("way", ["sent", "sent_by_callee"])
def test_failed_send_continues_by_itself(durable, way):
    fail(durable, order, way)
    assert recover(durable).done == 2
    assert (sorted(done), len({*keys["mail"]})) == (["charge", "mail"], 1)
    assert continue_failed(durable).done == 0


@pytest.mark.parametrize("way", ["sent", "sent_by_callee"])
def test_send_that_was_repeated_by_starting_over_is_not_continued_too(durable, way):
    fail(durable, order, way)
    durable.client.list(status="failed").retry(from_failure=False)
    durable.advance(seconds=5)
    assert recover(durable).done == 2
    assert sorted(done) == ["charge", "mail"]


def test_failed_send_in_a_compensated_block_is_left_to_its_caller(durable):
    fail(durable, order, "sent_in_saga")
    assert recover(durable).done == 1
    assert sorted(done) == ["charge", "mail", "refund"]


@pytest.mark.parametrize("way", ["call_of_saga", "send_of_saga"])
def test_callee_that_kept_no_command_is_still_left_to_its_caller(durable, way):
    fail(durable, order, way)
    continue_failed(durable)
    outages.clear()
    assert durable.client.list(status="failed").retry(from_failure=False).done == 1
    durable.advance(seconds=5)
    assert done.count("mail") == 1


def test_starting_over_afterward_gives_new_keys(durable):
    fail(durable, order, "plain")
    continue_failed(durable)
    outages.clear()
    durable.client.list(status="failed").retry(from_failure=False)
    durable.advance(seconds=5)
    assert len({*keys["charge"]}) == len({*keys["mail"]}) == 2


@pytest.mark.parametrize(
    ("target", "way", "status"),
    [(order, "timed", "failed"), (urgent, "plain", "cancelled"), (order, "urgent_call", "failed")],
)
def test_timeout_restarts_and_deadline_is_dropped(durable, target, way, status):
    outages.clear()
    stalls.add("mail")
    fail(durable, target, way)
    check_finished(durable, recover(durable, status=status), callees=way == "urgent_call")


@pytest.mark.parametrize(("way", "is_on_time"), [("until_tomorrow", True), ("for_a_day", False)])
def test_failure_does_not_postpone_sleep_until(durable, way, is_on_time):
    fail(durable, order, way)
    durable.advance(hours=12)
    assert recover(durable).done == 1
    durable.advance(hours=11)
    assert not statuses(durable)["succeeded"]
    durable.advance(hours=1)
    assert statuses(durable)["succeeded"] == is_on_time


@pytest.mark.parametrize(("way", "callee"), [("object_call", "bill"), ("workflow", "run")])
def test_call_is_left_to_its_unselected_caller(durable, way, callee):
    run = fail(durable, order, way)
    body = {"verb": "continue", "filter": {"handler": callee}, "dry_run": True}
    (skip,) = admin(durable, "POST", "/perdure/jobs", body)["retry"]["skips"]
    assert (skip["code"], skip["caller_ids"]) == ("unselected_caller", [run.id])


@pytest.mark.parametrize("way", ["compensated", "compensated_call"])
def test_compensated_block_runs_again_with_new_keys(durable, way):
    fail(durable, order, way)
    assert recover(durable).done == 1
    assert done[-5:] == ["quote", "charge", "refund", "charge", "mail"]
    assert len(done) == 5 + (way == "compensated_call")
    assert len({*keys["charge"]}) == len({*keys["mail"]}) == 2


def test_call_in_a_compensated_block_is_made_again(durable):
    fail(durable, order, "call_in_saga")
    assert recover(durable).done == 1
    assert done == ["charge", "refund", "charge", "mail"]


@pytest.mark.warns("compensation do failed")
@pytest.mark.parametrize("way", ["compensated", "compensated_call"])
def test_failed_compensation_finishes_first(durable, way):
    outages.add("refund")
    fail(durable, order, way)
    assert recover(durable).done == 1
    assert done[-5:] == ["quote", "charge", "refund", "charge", "mail"]
    assert statuses(durable)["succeeded"] == 1 + (way == "compensated_call")
    assert keys["refund"] == keys["refund"][:1] * 2


@pytest.mark.warns("compensation do failed|no refund yet")
def test_caller_waits_for_a_call_that_has_resumed_its_saga(durable):
    outages.add("refund")
    fail(durable, order, "compensated_call_in_saga")
    outages.clear()
    stalls.add("refund")
    report = durable.client.list(status="failed").retry(from_failure=True)
    assert (report.done, needing_review(report)) == (0, {"compensating"})


@pytest.mark.warns("compensation .* failed")
@pytest.mark.parametrize("early_attempts", [0, 2])
def test_failed_compensation_handler_keeps_its_completed_steps(durable, early_attempts):
    outages.add("notify")
    fail(durable, order, "undone_by_handler")
    for _ in range(early_attempts):
        durable.client.list(status="failed").retry(from_failure=True)
        durable.advance(seconds=5)
    outages.clear()
    report = durable.client.list(status="failed").retry(from_failure=True)
    durable.advance(seconds=5)
    assert needing_review(report) == set()
    assert done == ["charge", "refund", "notify", "charge", "mail"]
    assert len({*keys["notify"]}) == 1


@pytest.mark.warns("compensation do failed")
def test_several_failed_compensations_are_left_to_the_operator(durable):
    outages.update(("refund", "release"))
    run = fail(durable, order, "two_compensations")
    outages.clear()
    (skip,) = durable.client.list(status="failed").retry(from_failure=True).skips
    assert (skip.code, done) == ("compensation_failed", ["charge"])
    assert "rerun --from-step" in skip.reason
    run.rerun(from_step="do#3")
    durable.advance(seconds=5)
    assert recover(durable).done == 1
    assert done == ["charge", "refund", "release", "charge", "mail"]


@pytest.mark.warns("compensation do failed")
def test_inner_compensation_is_not_resumed_after_an_outer_one(durable):
    outages.update(("refund", "release"))
    fail(durable, order, "nested_sagas")
    outages.clear()
    report = durable.client.list(status="failed").retry(from_failure=True)
    assert (needing_review(report), done) == ({"compensation_failed"}, ["quote", "charge"])


@pytest.mark.warns("compensation do failed")
def test_cancelled_saga_only_finishes_its_compensation(durable):
    outages.clear()
    outages.add("refund")
    stalls.add("mail")
    fail(durable, order, "compensated").cancel()
    durable.advance(seconds=5)
    outages.clear()
    stalls.clear()
    durable.client.list(status="failed").retry(from_failure=True)
    durable.advance(hours=1)
    assert done == ["quote", "charge", "refund"]
    assert keys["refund"] == keys["refund"][:1] * 2


@pytest.mark.parametrize(
    ("way", "code"),
    [
        ("refunded", "went_on"),
        ("refunded_by_caller", "went_on"),
        ("refunded_workflow", "went_on"),
        ("refunded_attached", "went_on"),
        ("attached_in_saga", "callee_skipped"),
        ("beside_saga", "went_on"),
        ("one_object_twice", "callee_skipped"),
        ("looped", "went_on"),
        ("cancels_its_send", "went_on"),
        ("saga_cancels_an_earlier_send", "went_on"),
        ("unsure", "at_most_once"),
        ("two_calls", "callee_skipped"),
        ("workflow_in_saga", "callee_skipped"),
    ],
)
def test_nothing_starts_if_continuing_is_unsafe(durable, way, code):
    fail(durable, order, way)
    before = statuses(durable), [*done]
    report = recover(durable)
    assert (report.done, report.callees) == (0, 0)
    assert code in needing_review(report)
    assert (statuses(durable), done) == before


@pytest.mark.parametrize(("target", "way"), [(order, "timed_call"), (urgent, "call")])
def test_caller_of_a_cancelled_call_is_skipped(durable, target, way):
    status = "cancelled" if target is urgent else "failed"
    outages.clear()
    stalls.add("mail")
    fail(durable, target, way)
    assert "callee_skipped" in needing_review(recover(durable, status=status))
    assert done == ["charge"]


def test_object_keeps_its_writes_and_stores_the_later_ones(durable):
    fail(durable, Account("a").bill)
    check_finished(durable, recover(durable))
    assert durable.client.call(Account("a").note, "read") == ["started", "billed", "read"]


def test_object_whose_state_has_changed_is_skipped(durable):
    fail(durable, Account("a").bill)
    durable.client.call(Account("a").note, "closed")
    assert needing_review(recover(durable)) == {"state_changed"}
    assert done == ["charge"]


@pytest.mark.parametrize("verb", ["cancel", "kill"])
@pytest.mark.parametrize("way", ["call", "deep_call", "keyed", "object_call"])
def test_stopping_a_continued_caller_stops_its_callees(durable, way, verb):
    fail(durable, urgent, way)
    outages.clear()
    stalls.add("mail")
    assert continue_failed(durable).done == 1
    getattr(durable.client.list(handler="urgent"), verb)()
    stalls.clear()
    durable.advance(hours=1)
    assert done == ["charge"]
    assert {*statuses(durable)} <= {"failed", "cancelled", "killed"}


@pytest.mark.parametrize("way", ["plain", "call", "workflow", "keyed", "object_call"])
def test_original_handles_reach_the_continued_runs(durable, way):
    run = fail(durable, order, way)
    ids = {each.id for each in durable.client.list()}
    recover(durable)
    assert run.result() is None
    assert {each.id: each.status for each in durable.client.list()} == dict.fromkeys(
        ids, "succeeded"
    )
    details = admin(durable, "GET", f"/perdure/invocations/{run.id}")
    assert details["created_at"] <= details["first_failure"]["at"] < details["continued_at"]
    assert ("no mail" in details["first_failure"]["message"], "rerun_as" in details) == (
        True,
        False,
    )


def test_idempotency_key_gets_the_continued_result(durable):
    keyed_client = durable.client.using(idempotency_key="order-1")
    keyed_client.send(order, "plain")
    durable.advance(minutes=2)
    recover(durable)
    keyed_client.call(order, "plain")
    assert done == ["charge", "mail"]


def test_restarted_saga_gets_a_new_id_and_a_warning_under_its_caller(durable):
    run = fail(durable, order, "compensated_call")
    preview = durable.client.list(status="failed").retry(from_failure=True, dry_run=True)
    assert [each.code for each in preview.warnings] == ["restarts_saga"]
    recover(durable)
    assert (run.result(), statuses(durable)) == (None, {"failed": 1, "succeeded": 2})


@pytest.mark.parametrize(("way", "codes"), [("timed", ["unfinished_steps"]), ("plain", [])])
def test_preview_warns_only_of_a_step_without_a_result(durable, way, codes):
    if way == "timed":
        outages.clear()
        stalls.add("mail")
    fail(durable, order, way)
    preview = durable.client.list(status="failed").retry(from_failure=True, dry_run=True)
    assert (preview.done, [each.code for each in preview.warnings]) == (1, codes)


def test_send_that_a_saga_cancelled_is_made_again(durable):
    fail(durable, order, "saga_cancels_its_send")
    assert recover(durable).done == 1
    durable.advance(hours=2)
    assert done == ["mail", "deliver"]


def test_advice_for_an_earlier_saga_leads_to_the_right_result(durable):
    fail(durable, order, "two_sagas")
    (skip,) = recover(durable).skips
    assert (skip.code, "instead of starting over" in skip.reason) == ("saga_succeeded", False)
    assert "--include saga_succeeded" in skip.reason
    durable.client.list(status="failed").retry(from_failure=True, include=["saga_succeeded"])
    durable.advance(seconds=5)
    assert done == ["book", "quote", "charge", "refund", "charge", "mail"]


def test_call_that_fails_again_does_not_continue_twice_in_one_job(durable):
    run = fail(durable, order, "call")
    (callee,) = {each.id for each in durable.client.list()} - {run.id}
    path = "/internal/invocations_batch_operations/continue"
    first = admin(durable, "POST", path, {"invocation_ids": [run.id], "has_more": True})
    durable.advance(seconds=5)
    second = admin(durable, "POST", path, {"invocation_ids": [callee], "cursor": first["cursor"]})
    assert [each["code"] for each in second["skipped"]] == ["retried"]
    assert len(keys["mail"]) == 2


def test_call_that_fails_again_is_left_alone_while_its_caller_handles_that(durable):
    fail(durable, order, "patient_once")
    continue_failed(durable)
    assert statuses(durable)["failed"] == 1
    assert [each.code for each in recover(durable).skips] == ["handled"]


def test_simultaneous_retry_does_not_start_over_what_has_just_continued(durable, monkeypatch):
    run = fail(durable, order, "plain")
    outages.clear()
    survey_repeated = verdicts._survey_repeated

    async def continue_first(context, target, row, point):
        if point is None:  # The other request finishes while this one is checking.
            await verdicts.submit(context, [run.id], RetryOptions(from_failure=True))
            await asyncio.sleep(0.1)
        return await survey_repeated(context, target, row, point)

    monkeypatch.setattr(verdicts, "_survey_repeated", continue_first)
    assert durable.client.list(status="failed").retry(from_failure=False).done == 0
    durable.advance(seconds=5)
    assert done == ["charge", "mail"]


def test_rerun_of_an_object_call_that_has_continued_can_write(durable):
    run = fail(durable, Account("a").bill)
    recover(durable)
    run.rerun(from_step="do#2").result()
    assert done == ["charge", "mail", "mail"]


def test_once_step_that_committed_before_it_failed_is_not_repeated(durable, tmp_path):
    class Connection(sqlite3.Connection):
        def commit(self):
            super().commit()
            check_network()

    def check_network():
        if done and outages:
            raise TerminalError("the connection was lost")

    def connect():
        check_network()
        return closing(sqlite3.connect(tmp_path / "shop.db", factory=Connection))

    create_step_table(connect)
    books = Service("ContinuedBooks", elsewhere=True)

    @step(once=connect, retry=Retry(tries=1))
    def book(db) -> None:
        done.append("book")

    @books.handler
    async def buy() -> None:
        await book()

    durable.serve(books)
    fail(durable, buy)
    assert recover(durable).done == 1
    assert (done, statuses(durable)["succeeded"]) == (["book"], 1)
