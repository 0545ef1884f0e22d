"""What the admin API and the client report about outcomes and cancellations."""

import asyncio

import pytest
from tests.embed.admin_requests import admin

from perdure import Service, Unique, signal, step
from perdure.admin.api.invocations.filters import Filter
from perdure.sdk.serving.replay import Recording, replay
from perdure.testing import Durable

shop = Service("Outcomes", elsewhere=True)
REPLACE = Unique("k", replace=True)


@shop.handler
async def succeed() -> None:
    pass


@shop.handler
async def wait() -> None:
    await signal("done", bool)


@shop.handler(deadline=2)
async def late() -> None:
    await asyncio.sleep(600)


@shop.handler
async def call_late() -> None:
    await late()


@shop.handler
async def call_wait() -> None:
    await wait()


@shop.handler
async def linger() -> None:
    try:
        await signal("done", bool)
    finally:
        await signal("cleaned", bool)


@step
async def prepare() -> None:
    pass


@shop.handler
async def call_linger(count: int) -> None:
    await prepare()
    await asyncio.gather(*(linger() for _ in range(count)))


@pytest.fixture(autouse=True)
def _serve(durable: Durable) -> None:
    durable.serve(shop)


def describe(durable: Durable, id: str):
    return admin(durable, "GET", f"/perdure/invocations/{id}")


def is_compatible(durable: Durable, id: str) -> bool:
    """Replays the journal of ``call_linger``, as ``perdure check`` does."""
    path = f"/perdure/invocations/{id}/replay"
    frames = durable._do(durable._engine.admin.request("GET", path, b"", {}))
    version = describe(durable, id)["protocol_version"]
    recording = Recording("Outcomes", "call_linger", version, frames)
    return durable._do(replay(durable._services.app, recording)).problem is None


def list_ids(durable: Durable, query: str) -> list[str]:
    ids, cursor = [], ""
    while True:
        page = admin(durable, "GET", f"/perdure/invocations?{query}{cursor}")
        ids += [row["id"] for row in page["invocations"]]
        if "cursor" not in page:
            return ids
        cursor = f"&cursor={page['cursor']}"


def test_caller_fails_when_its_child_hits_a_deadline(durable: Durable) -> None:
    caller = durable.client.send(call_late)
    durable.advance(seconds=3)
    listed = caller.describe()
    assert (listed.status, listed.cancel_reason) == ("failed", None)
    assert list_ids(durable, "result=failed") == [caller.id]
    (child,) = durable.client.list(status="cancelled")
    assert (child.cancel_reason, child.reason) == ("deadline", "cancelled at its deadline")


@pytest.mark.parametrize(("verb", "outcome"), [("cancel", "cancelled"), ("kill", "killed")])
def test_caller_fails_when_its_child_is_stopped(durable: Durable, verb: str, outcome: str) -> None:
    caller = durable.client.send(call_wait)
    (child,) = durable.client.list(handler="wait")
    getattr(child, verb)()
    assert (caller.describe().status, child.describe().status) == ("failed", outcome)


def test_cancel_reason_is_dropped_by_a_kill(durable: Durable) -> None:
    started = durable.client.send(linger)
    durable.client.list(handler="linger").cancel()
    shown = describe(durable, started.id)
    assert (shown["is_cancelling"], shown["cancel_reason"]) == (True, "bulk")
    assert shown["reason"]["short"] == "cancelling (bulk): waiting for signal 'cleaned'"
    started.kill()
    assert "cancel_reason" not in describe(durable, started.id)


@pytest.mark.parametrize("ending", ["cleanup", "second cancellation"])
def test_replaced_invocation_waits_for_cleanup_after_its_output(
    durable: Durable, ending: str
) -> None:
    old = durable.client.using(unique=REPLACE).send(call_linger, 1)
    (child,) = durable.client.list(handler="linger")
    new = durable.client.using(unique=REPLACE).send(call_linger, 0)
    shown = describe(durable, old.id)
    assert (shown["status"], shown["journal"][-1]["type"]) == ("suspended", "Output")
    assert old.describe().reason == "cancelling (replaced): waiting for its calls to clean up"
    sentence = describe(durable, new.id)["reason"]["sentence"]
    assert sentence.endswith(f"which {old.id} holds until its cleanup has finished")
    assert admin(durable, "GET", f"/perdure/invocations/{new.id}/why")["sentence"] == (
        "waiting for its unique key, held by Outcomes/call_linger: being cancelled by a newer call "
        "with the same unique key; its handler has ended, but calls that it cancelled are cleaning "
        "up; waiting for Outcomes/linger: being cancelled by its caller; waiting for signal "
        "'cleaned'"
    )
    if ending == "cleanup":
        child.signal("cleaned", True)
    else:
        old.cancel()
    durable.advance(seconds=1)
    assert is_compatible(durable, old.id)
    shown = describe(durable, old.id)
    assert (shown["result"]["outcome"], shown["cancel_reason"]) == ("cancelled", "replaced")
    assert not shown["journal"][-1]["is_command"]
    assert admin(durable, "GET", f"/perdure/invocations/{old.id}/times")["phases"]
    assert new.describe().status == "succeeded"
    rerun = old.rerun(from_step="prepare").describe()
    assert (rerun.completed_at, rerun.cancel_reason) == (None, None)


def test_wait_for_cleanup_is_reported_after_many_results(durable: Durable) -> None:
    old = durable.client.using(unique=REPLACE).send(call_linger, 20)
    children = list(durable.client.list(handler="linger"))
    durable.client.using(unique=REPLACE).send(call_linger, 0)
    for child in children[1:]:
        child.signal("cleaned", True)
    (listed,) = (each for each in durable.client.list(status="suspended") if each.id == old.id)
    assert listed.reason == "cancelling (replaced): waiting for its calls to clean up"
    assert is_compatible(durable, old.id)


@pytest.mark.slow
@pytest.mark.parametrize(
    "query", ["", "&order=newest&limit=2", "&service=Outcomes&limit=1", "&label=team=a"]
)
def test_listing_by_outcome_reads_only_matching_rows(
    durable: Durable, monkeypatch: pytest.MonkeyPatch, query: str
) -> None:
    def send(handler):
        return durable.client.using(labels={"team": "a"}).send(handler)

    killed = []
    for _ in range(3):
        killed.append(send(wait))
        killed[-1].kill()
        send(wait).cancel()
        for _ in range(5):
            send(succeed)
        durable.advance(seconds=1)
    rows, admits = [], Filter.admits

    def count(criteria: Filter, row) -> bool:
        rows.append(row)
        return admits(criteria, row)

    monkeypatch.setattr(Filter, "admits", count)
    assert list_ids(durable, f"result=killed{query}") == [each.id for each in reversed(killed)]
    assert len(rows) == 3
    assert len(list_ids(durable, f"result=killed,cancelled{query}")) == 6
    assert len(list_ids(durable, f"result=killed,succeeded{query}")) == 18
