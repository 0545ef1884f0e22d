"""After an erasure, no table contains the customer's marker unless the report says so."""

import asyncio
import json
from typing import Any

import pytest
from msgspec.structs import replace

from perdure import (
    Gather,
    Object,
    Pool,
    Service,
    Workflow,
    continue_as_new,
    handler,
    label,
    promise,
    state,
    step,
)
from perdure.admin.api.erasure import lineage, searches
from perdure.embed.testing import engine_in_test
from perdure.engine.tables.table_rows import TableId
from perdure.testing import Durable

MARKER = "lovelace"
HOUR = 3600
SENT: list[str] = []

mail = Service("ErasedMail")


@step
async def deliver(text: str) -> None:
    SENT.append(text)


@mail.handler(pools=Pool("erased-mail/{input:}", rate="1/1d"))
async def limited(text: str) -> None: ...


@mail.handler
async def plain(text: str) -> None:
    await deliver(text)


@mail.handler(unique="daily")
async def unique(text: str) -> None:
    await asyncio.sleep(HOUR)
    await deliver(text)


@mail.handler(gather=Gather(quiet=HOUR))
async def debounced(text: str) -> None:
    await deliver(text)


@mail.handler(gather=Gather(count=10, within=HOUR))
async def batched(texts: list[str]) -> None:
    for text in texts:
        await deliver(text)


@mail.handler
async def notice(event: dict[str, Any]) -> None: ...


def send(kind: str, text: str, **labels: str) -> None:
    if kind == "delayed":
        plain.using(delay=HOUR, labels=labels).send(text)
    elif kind == "batched":
        batched.using(labels=labels).send([text])
    else:
        {"unique": unique, "debounced": debounced}[kind].using(labels=labels).send(text)


@mail.handler
async def relay(kind: str, text: str) -> None:
    send(kind, text)


@mail.handler(journal_retention=0)
async def forgetful_relay(kind: str, text: str) -> None:
    send(kind, text)


@step
async def is_rerun() -> bool:
    SENT.append("run")
    return len(SENT) > 1


@mail.handler
async def label_on_rerun(text: str) -> None:
    if await is_rerun():
        label(customer=text)
    else:
        send("delayed", text)


class Welcome(Workflow, name="ErasedWelcome"):
    @handler
    async def run(self, name: str) -> None: ...


class Customer(Object, name="ErasedCustomer"):
    address = state("")

    @handler
    async def finished(self, kind: str) -> None:
        self.address = self.key
        send(kind, self.key)

    @handler
    async def running(self, kind: str) -> None:
        send(kind, self.key)
        await asyncio.sleep(9 * HOUR)

    @handler(journal_retention=0)
    async def expired(self, kind: str) -> None:
        send(kind, self.key)

    @handler
    async def continued(self, kind: str) -> None:
        if kind:
            send(kind, self.key)
            continue_as_new("")
        await asyncio.sleep(9 * HOUR)

    @handler(journal_retention=0)
    async def through_child(self, kind: str) -> None:
        await relay(kind, self.key)

    @handler
    async def through_expired_child(self, kind: str) -> None:
        await forgetful_relay(kind, self.key)

    @handler(journal_retention=0)
    async def start_workflow(self) -> None:
        Welcome("w").run.send(self.key)

    @handler
    async def share(self, kind: str) -> None:
        send(kind, "report", customer="shared")
        await asyncio.sleep(9 * HOUR)


class Review(Workflow, name="ErasedReview"):
    verdict = promise(str)

    @handler
    async def run(self) -> str:
        verdict = await self.verdict
        await asyncio.sleep(HOUR)
        return verdict

    @handler
    async def decide(self, verdict: str) -> None:
        await self.verdict.resolve(verdict)


KINDS = ["delayed", "unique", "debounced", "batched"]
LABEL = {"customer": MARKER}


@pytest.fixture
def durable(durable: Durable, monkeypatch: pytest.MonkeyPatch) -> Durable:
    config = engine_in_test._CONFIG
    config = replace(config, worker=replace(config.worker, partition_count=3))
    monkeypatch.setattr(engine_in_test, "_CONFIG", config)
    monkeypatch.setattr(searches, "SEARCH_PAGE_ROWS", 2)
    SENT.clear()
    durable.serve(mail, Customer, Review, Welcome, replay="never")
    return durable


def start(durable: Durable, target: Any, *arguments: object, **options: str) -> Any:
    labels = {"customer": options.pop("customer")} if "customer" in options else {}
    started = durable.client.using(labels=labels, **options).send(target, *arguments)
    durable.advance(seconds=1)
    return started


def admin(durable: Durable, method: str, path: str, body: object) -> None:
    headers = {"content-type": "application/json"}
    durable._do(durable._engine.admin.request(method, path, json.dumps(body).encode(), headers))
    durable.advance(seconds=5)


def findings(report: Any) -> list[str]:
    """Returns the warnings about data that the erasure has found."""
    return [each for each in report.warnings if "or state matches" not in each]


def tables_with_marker(durable: Durable) -> set[str]:
    durable.advance(seconds=10)  # for the outboxes and a flush
    names = set[str]()
    for partition in durable._engine._node.node.partitions:
        store = partition.processor.store
        if store.is_dirty():
            flush = store.freeze()
            flush.run()
            store.finish(flush)
        for key, value in store.kv_store.scan(b"\0", b"\xff"):
            if MARKER.encode() in key + value:
                names.add(TableId(key[0]).name)
    return names


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    "sender",
    ["finished", "running", "expired", "continued", "through_child", "through_expired_child"],
)
def test_pending_send_of_an_object_is_erased(durable: Durable, sender: str, kind: str) -> None:
    start(durable, getattr(Customer(MARKER), sender), kind)
    assert tables_with_marker(durable)
    report = durable.client.erase(objects=[Customer(MARKER)])
    assert (report.failures, report.kept_shared, report.kept_callers) == ([], [], [])
    assert not tables_with_marker(durable)
    durable.advance(hours=3)
    assert not SENT


def test_child_workflow_is_erased_after_its_rerun(durable: Durable) -> None:
    start(durable, Customer(MARKER).start_workflow)
    durable.client.lookup(Welcome("w").run).rerun()
    durable.advance(seconds=1)
    durable.client.erase(objects=[Customer(MARKER)])
    assert not tables_with_marker(durable)


def test_sends_of_other_objects_are_kept(durable: Durable) -> None:
    start(durable, Customer(MARKER).expired, "delayed", scope="other")
    start(durable, Customer(f"{MARKER}/2").expired, "delayed")
    durable.client.erase(objects=[Customer(MARKER)])
    durable.advance(hours=3)
    assert sorted(SENT) == [MARKER, f"{MARKER}/2"]


def test_search_is_repeated_if_links_were_dropped(
    durable: Durable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lineage, "LINKS_MAX", 0)
    for _ in range(5):
        start(durable, Customer(MARKER).through_child, "delayed")
    durable.client.erase(objects=[Customer(MARKER)])
    assert not tables_with_marker(durable)


@pytest.mark.parametrize("is_purged", [False, True])
def test_send_of_the_original_of_a_rerun_is_erased(durable: Durable, is_purged: bool) -> None:
    original = start(durable, label_on_rerun, MARKER)
    original.rerun()
    durable.advance(seconds=1)
    if is_purged:
        original.purge()
    assert durable.client.erase(labels=LABEL).invocations == 1
    assert not tables_with_marker(durable)


@pytest.mark.parametrize("kind", KINDS)
def test_shared_work_survives_its_only_caller(durable: Durable, kind: str) -> None:
    start(durable, Customer(MARKER).share, kind, **LABEL)
    durable.client.erase(labels=LABEL)
    assert not tables_with_marker(durable)
    durable.advance(hours=3)
    assert SENT == ["report"]


@pytest.mark.slow
@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("sender", ["finished", "running", "expired", "continued", "client"])
def test_input_is_taken_out_of_a_batch(durable: Durable, sender: str, is_first: bool) -> None:
    if not is_first:
        start(durable, batched, ["before"], customer="other")
    if sender == "client":
        start(durable, batched, [MARKER], **LABEL)
    else:
        start(durable, getattr(Customer(MARKER), sender), "batched")
    start(durable, batched, ["after"], customer="other")
    report = durable.client.erase(labels=LABEL, objects=[Customer(MARKER)])
    assert len(report.kept_shared) == is_first  # it keeps the headers of its first call
    if not (is_first and sender == "client"):
        assert not tables_with_marker(durable)
    durable.advance(hours=3)
    assert ["before", "after"][is_first:] == SENT


@pytest.mark.parametrize("kind", ["unique", "debounced"])
def test_work_with_other_callers_is_reported(durable: Durable, kind: str) -> None:
    start(durable, Customer(MARKER).finished, kind)
    start(durable, Customer("other").finished, kind)
    assert len(durable.client.erase(objects=[Customer(MARKER)]).kept_shared) == 1
    durable.advance(hours=3)
    assert len(SENT) == 1


@pytest.mark.parametrize("sender", ["running", "finished"])
def test_finished_batch_is_reported(durable: Durable, sender: str) -> None:
    batch = start(durable, batched, ["other"], customer="other")
    start(durable, getattr(Customer(MARKER), sender), "batched", **LABEL)
    durable.advance(hours=3)
    report = durable.client.erase(labels=LABEL)
    if sender == "running":  # the other one has finished before it learned the batch's id
        assert report.kept_shared == [batch.id]
    assert ["ErasedMail/batched" in warning for warning in report.warnings] == [True]


@pytest.mark.parametrize("is_expired", [False, True])
def test_pool_of_a_tenant_is_erased(durable: Durable, is_expired: bool) -> None:
    first = start(durable, limited, MARKER, **LABEL)
    if is_expired:
        first.purge()
    else:
        start(durable, limited, MARKER, **LABEL)  # waits for the rate limit
    start(durable, limited, "other")
    assert "POOLS" in tables_with_marker(durable)
    assert not findings(durable.client.erase(labels=LABEL))
    assert not tables_with_marker(durable)
    assert start(durable, limited, "other").describe().status != "completed"


def test_rate_limit_of_a_scope_is_erased_and_its_rule_reported(durable: Durable) -> None:
    durable.set_limit("shop/*", rate="1/1d")
    start(durable, plain, "", scope="shop", limit_key=f"tenant-{MARKER}", **LABEL)
    assert "POOLS" in tables_with_marker(durable)
    durable.client.erase(labels=LABEL)
    assert not tables_with_marker(durable)
    durable.set_limit(f"shop/{MARKER}", concurrency=1)
    durable.advance(seconds=5)
    assert [MARKER in each for each in findings(durable.client.erase(labels=LABEL))] == [True]


def test_misspelt_service_is_reported(durable: Durable) -> None:
    start(durable, Customer(MARKER).finished, "batched")
    report = durable.client.erase(objects=[Customer(MARKER), f"custmer/{MARKER}"])
    unknown = [each for each in report.warnings if "no service" in each]
    assert unknown == ["there is no service 'custmer': check its spelling"]


@pytest.mark.parametrize("dry_run", [False, True])
def test_selection_that_matches_nothing_is_reported(durable: Durable, dry_run: bool) -> None:
    start(durable, Customer("state-only").finished, "batched").purge()
    start(durable, Customer("call-only").expired, "batched", **LABEL)
    objects = [Customer("state-only"), Customer("call-only"), Customer("Typo")]
    report = durable.client.erase(labels={"custmer": "c1"}, objects=objects, dry_run=dry_run)
    (warning,) = {*report.warnings} - {*findings(report)}
    assert "matches 'custmer=c1', 'ErasedCustomer/Typo':" in warning and not report.failures


def test_promise_for_a_workflow_that_has_not_started_is_erased(durable: Durable) -> None:
    start(durable, Review("r1").decide, MARKER, **LABEL)
    assert not durable.client.erase(labels=LABEL).kept_objects
    assert not tables_with_marker(durable)


def test_promise_that_a_workflow_has_read_is_reported(durable: Durable) -> None:
    start(durable, Review("r1").run)
    start(durable, Review("r1").decide, MARKER, **LABEL)
    assert durable.client.erase(labels=LABEL).kept_objects == [("ErasedReview", "r1", "")]
    durable.client.erase(objects=[Review("r1")])
    assert not tables_with_marker(durable)


def test_hook_event_about_an_object_is_erased(durable: Durable) -> None:
    hook = {
        "events": ["completed"],
        "handlers": ["ErasedCustomer/*"],
        "to": "service://ErasedMail/notice",
    }
    start(durable, plain, "")
    admin(durable, "PUT", "/perdure/hooks/all", hook)
    start(durable, Customer(MARKER).expired, "delayed")
    assert len([*durable.client.list(service="ErasedMail")]) == 3
    durable.client.erase(objects=[Customer(MARKER)])
    assert not tables_with_marker(durable)


def test_schedule_is_reported(durable: Durable) -> None:
    start(durable, plain, "")
    schedule = {"call": "ErasedMail/plain", "input": MARKER, "every": ["30d"]}
    admin(durable, "PUT", "/perdure/schedules/monthly", schedule)
    report = durable.client.erase(labels=LABEL, dry_run=True)
    assert ["schedule monthly" in warning for warning in findings(report)] == [True]
    assert report.not_searched
