"""A bulk retry repeats each failed call once, either by itself or through a caller."""

import pytest
from tests.embed.admin_requests import admin

from perdure import (
    Gather,
    Service,
    TerminalError,
    Unique,
    Workflow,
    continue_as_new,
    handler,
    signal,
    step,
)
from perdure.sdk.client.selection import Selection

ALL = {"status": "completed"}
mail = Service("Mail", elsewhere=True)
delivered: list[str] = []
broken: set[str] = set()


@pytest.fixture(autouse=True)
def _serve(durable):
    delivered.clear()
    broken.update(("deliver", "check"))
    durable.serve(mail, Pages, Child)


@step
async def record(names: list[str]) -> None:
    if "deliver" in broken:
        raise TerminalError("broken")
    delivered.extend(names)


@step
async def check() -> None:
    if "check" in broken:
        raise TerminalError("broken")


@mail.handler
async def deliver(name: str) -> None:
    await record([name])


@mail.handler(gather=Gather(count=100, within="1m"))
async def deliver_all(names: list[str]) -> None:
    await record(names)


@mail.handler(unique=Unique("{input:/account}", replace=True))
async def export(account: str, name: str) -> None:
    await record([name])


@mail.handler
async def welcome(names: list[str]) -> None:
    await deliver_all(names)


@mail.handler
async def campaign(name: str) -> None:
    deliver.send(name)
    deliver_all.send([f"batched {name}"])
    await signal("go", bool)
    await check()


@mail.handler
async def keyed() -> None:
    deliver.using(idempotency_key="fixed").send("keyed")
    await check()


@mail.handler
async def pages(page: int) -> None:
    deliver.send(f"page {page}")
    if page == 1:
        return continue_as_new(2)
    return await check()


class Pages(Workflow, elsewhere=True):
    @handler
    async def run(self, page: int) -> None:
        deliver.send(f"page {page}")
        if page == 1:
            return continue_as_new(2)
        return await check()


class Child(Workflow, elsewhere=True):
    @handler
    async def run(self) -> None:
        await record(["child"])


@mail.handler
async def parent() -> None:
    await Child("c").run()


@mail.handler
async def listen() -> None:
    while True:
        await signal("go", bool)
        await record(["signal"])


def retry(durable, **filter: str) -> dict:
    durable.advance(minutes=2)
    broken.clear()
    job = admin(durable, "POST", "/perdure/jobs", {"verb": "retry", "filter": filter or ALL})
    durable.advance(minutes=2)
    return admin(durable, "GET", f"/perdure/jobs/{job['id']}")


def retry_twice(durable) -> list[str]:
    for _ in range(2):
        job = retry(durable)
        assert (job["state"], job["failures"]) == ("done", [])
    return sorted(delivered)


@pytest.mark.parametrize("ending", ["fail", "cancel", "kill", "purge-journal", "rerun"])
def test_send_is_repeated_once_whatever_became_of_its_sender(durable, ending):
    run = durable.start(campaign, "a")
    durable.advance(minutes=2)
    if ending in ("cancel", "kill"):
        durable._do(
            durable._engine.admin.request("PATCH", f"/invocations/{run.id}/{ending}", b"", {})
        )
    else:
        run.signal("go", True)
    if ending == "purge-journal":
        admin(durable, "POST", "/perdure/jobs", {"verb": ending, "ids": [run.id]})
    if ending == "rerun":
        broken.discard("check")
        run.rerun(from_step="check")
    retry(durable)
    retry(durable)
    assert sorted(delivered) == ["a", "batched a"]


@pytest.mark.parametrize("caller", [pages, Pages("p").run], ids=["service", "workflow"])
def test_calls_of_an_earlier_run_are_retried_themselves(durable, caller):
    durable.start(caller, 1)
    assert retry_twice(durable) == ["page 1", "page 2"]


def test_workflow_rerun_does_not_hide_the_calls_of_an_earlier_run(durable):
    durable.start(Pages("p").run, 1)
    retry(durable, service="Pages")
    assert retry_twice(durable) == ["page 1", "page 2"]


def test_call_with_an_idempotency_key_is_retried_itself(durable):
    durable.start(keyed)
    assert retry_twice(durable) == ["keyed"]


def test_child_workflow_is_retried_before_its_parent(durable):
    run = durable.start(parent)
    durable.advance(seconds=1)
    rows = admin(durable, "GET", "/perdure/invocations?service=Child")["invocations"]
    body = {"invocation_ids": [run.id, rows[0]["id"]]}
    broken.clear()
    response = admin(durable, "POST", "/internal/invocations_batch_operations/retry", body)
    assert [each["old_invocation_id"] for each in response["succeeded"]] == [rows[0]["id"], run.id]
    durable.advance(seconds=1)
    assert delivered == ["child"]


def test_each_input_of_a_batch_is_processed_once(durable):
    for names in (["h1"], [], ["c1", "c,2"], ["h2", "h3"], ["h4"], ["c3"], ["h5"]):
        durable.start(deliver_all if names and names[0][0] == "c" else welcome, names)
        durable.advance(seconds=1)
    assert len(durable.client.list(handler="deliver_all").page().items) == 1
    assert retry_twice(durable) == ["c,2", "c1", "c3", "h1", "h2", "h3", "h4", "h5"]


def test_job_reports_callers_that_it_does_not_select(durable):
    durable.start(welcome, ["h"])
    durable.start(deliver_all, ["c"])
    (warning,) = retry(durable, handler="deliver_all")["warnings"]
    assert "Mail/welcome" in warning["reason"] and delivered == ["c"]
    assert retry_twice(durable) == ["c", "h"]


def test_replaced_call_is_not_retried(durable):
    for name in ("old", "new"):
        durable.run(export, "acme", name)
    durable.advance(seconds=1)
    admin(durable, "POST", "/perdure/jobs", {"verb": "retry", "filter": ALL})  # it fails again
    assert retry_twice(durable) == ["new"]


def test_idempotency_key_runs_once_with_different_unique_keys(durable):
    broken.clear()
    call = durable.client.using(idempotency_key="k")
    ids = {call.send(export, account, account).id for account in "abcdef"}
    durable.advance(minutes=5)
    assert (len(ids), delivered) == (1, ["a"])
    durable.client.list(service="Mail").purge()
    call.call(export, "b", "b")
    assert delivered == ["a", "b"]


def test_interrupted_bulk_signal_is_delivered_once(durable, monkeypatch):
    run_job = Selection._run_job

    async def interrupted(self, verb, **fields):
        await run_job(self, verb, **fields)
        raise TerminalError("the node has stopped")

    broken.clear()
    durable.start(listen)
    client = durable.client
    with monkeypatch.context() as patched, pytest.raises(TerminalError):
        patched.setattr(Selection, "_run_job", interrupted)
        client.list(service="Mail").signal("go", True)
    for count in (1, 2):  # once a call has succeeded, the next one is a new signal
        client.list(service="Mail").signal("go", True)
        durable.advance(seconds=1)
        assert len(delivered) == count
