"""Listing and managing invocations with the clients."""

import asyncio
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import pytest
from tests.cli.fake_admin_server import serving

import perdure
from perdure import (
    AesGcmCodec,
    App,
    Client,
    Embedded,
    Service,
    SyncClient,
    TerminalError,
    Unreachable,
    Workflow,
    handler,
    label,
    signal,
    step,
    sync,
)
from perdure.core.releases import PREVIOUS_RELEASE
from perdure.testing import AsyncDurable, Durable, Stuck

studio = Service("Studio")


class Cut(msgspec.Struct):
    seconds: int


class Episode(Workflow, name="ManagedEpisode"):
    @handler
    async def run(self) -> str:
        label(stage="approval")
        return await signal("verdict", str)


@studio.handler
async def cut(seconds: int) -> Cut:
    if seconds < 0:
        raise TerminalError("too short")
    await asyncio.sleep(seconds)
    return Cut(seconds)


@step
async def download() -> str:
    return "audio"


@step
async def transcribe(audio: str) -> str:
    return "text"


class Transcript(Workflow, name="ManagedTranscript"):
    @handler
    async def run(self) -> str:
        return await transcribe(await download())


def labelled(client: Any, labels: str) -> Any:
    return client.using(headers={"x-perdure-labels": labels})


def test_items_have_fields_and_are_handles(durable: Durable) -> None:
    client = durable.client
    failed = labelled(client, "show=a%2C%0Ab").send(cut, -1)
    durable.advance(days=2)
    waiting = client.send(cut, 3600)
    assert [run.id for run in client.list()] == [waiting.id, failed.id]
    assert [run.id for run in client.list(since=timedelta(days=1))] == [waiting.id]
    assert [run.id for run in client.list(until=durable.now - timedelta(days=1))] == [failed.id]
    (run,) = client.list(service=studio, status="failed", labels={"show": "a,\nb"})
    assert (run.service, run.handler, run.key) == ("Studio", "cut", None)
    assert (run.status, run.error, run.labels) == ("failed", "too short", {"show": "a,\nb"})
    assert run.completed_at is not None and run.created_at.tzinfo is not None
    assert msgspec.to_builtins(run)["id"] == failed.id
    run.purge()
    assert [each.result() for each in client.list(handler=cut)] == [Cut(3600)]
    assert [each.result() for each in client.list(handler="cut")] == [{"seconds": 3600}]


def test_handle_by_key_is_paused_resumed_and_killed(durable: Durable) -> None:
    client = durable.client
    started = client.send(Episode("e1").run)
    order = client.using(idempotency_key="k", scope="s").send(cut, 1)
    assert client.lookup(cut, idempotency_key="k", scope="s") == order
    run = client.lookup(Episode("e1").run)
    assert run == started
    with pytest.raises(Stuck, match="verdict"):
        run.result()
    run.pause()
    assert run.describe().status == "paused"
    with pytest.raises(TerminalError, match="has not completed") as refused:
        run.purge()
    assert refused.value.code == 409 and "restate_code" not in refused.value.message
    run.resume()
    assert run.describe().status != "paused"
    run.kill()
    assert run.describe().status == "killed"
    with pytest.raises(TerminalError, match="Studio/cut with the idempotency key 'other'"):
        client.lookup(cut, idempotency_key="other")
    with pytest.raises(TerminalError, match="ManagedEpisode with the key 'e2'") as missing:
        client.lookup(Episode("e2").run)
    assert missing.value.code == 404
    with pytest.raises(TypeError, match="idempotency_key"):
        client.lookup(cut)


def test_bulk_operations_change_only_the_selection(durable: Durable) -> None:
    client = durable.client
    for number in range(6):
        labelled(client, f"show=s{number % 2},part=p{number % 3}").send(Episode(f"e{number}").run)

    def keys(status: str) -> set[str | None]:
        return {run.key for run in client.list(service=Episode, status=status)}

    assert client.list(labels={"show": "s0"}).pause().done == 3
    assert keys("paused") == {"e0", "e2", "e4"}
    assert client.list(labels={"show": "s0", "part": "p1"}).kill().done == 1
    assert keys("killed") == {"e4"}
    assert client.list(status="paused").resume().done == 2
    assert client.list(handler=Episode("e0").run).cancel().done == 1
    assert keys("cancelled") == {"e0"}
    assert client.list(labels={"show": "s1"}).signal("verdict", "good").done == 3
    assert [run.result() for run in client.list(status="succeeded")] == ["good"] * 3
    assert client.list(labels={"show": "unknown"}).kill().done == 0
    assert client.list(handler=Episode.run).purge().done == 5
    assert [run.key for run in client.list()] == ["e2"]


def test_labels_of_a_handler_and_deadlines_are_listed(durable: Durable) -> None:
    durable.client.using(deadline=timedelta(hours=1)).send(Episode("e1").run)
    (run,) = durable.client.list(labels={"stage": "approval"})
    assert run.deadline is not None and run.deadline > durable.now
    durable.advance(hours=2)
    assert [each.status for each in durable.client.list(status="cancelled")] == ["cancelled"]


def test_codec_applies_to_errors_results_and_signals(durable: Durable) -> None:
    durable.serve(App(studio, Episode, codec=AesGcmCodec({"k1": bytes(32)})))
    client = durable.client
    client.send(cut, -1)
    client.send(Episode("e1").run)
    (failed,) = client.list(status="failed")
    assert (failed.error, failed.reason) == ("too short", "failed: [500] too short")
    assert client.list(service=Episode).signal("verdict", "good").done == 1
    assert [run.result() for run in client.list(service=Episode)] == ["good"]


def test_restart_from_a_step_keeps_earlier_results(durable: Durable) -> None:
    texts = iter(["first", "second", "third"])
    downloads = durable.stub(download, "audio")
    durable.stub(transcribe, lambda _: next(texts))
    assert durable.client.call(Transcript("t").run) == "first"
    (run,) = durable.client.list(key="t")
    assert run.rerun(from_step="transcribe").result() == "second"
    assert len(downloads.calls) == 1
    assert run.rerun().result() == "third"
    assert len(downloads.calls) == 2


@pytest.mark.parametrize("status", [{}, {"status": "failed"}])
def test_retry_selects_by_the_time_of_the_failure(durable: Durable, status: dict[str, str]) -> None:
    client, day = durable.client, timedelta(days=1)
    early = client.send(cut, -1)
    late = client.using(delay=2.5 * day).send(cut, -1)
    durable.advance(days=3)
    assert [run.id for run in client.list(status="failed", since=day)] == [late.id]
    assert [run.id for run in client.list(status="failed", until=day)] == [early.id]
    assert client.list(since=day, **status).retry(from_failure=False).done == 1
    assert client.list(status="failed", until=day).retry(from_failure=False).done == 1


def test_delay_can_be_a_time(durable: Durable) -> None:
    planner, client = Service("DelayPlanner", elsewhere=True), durable.client
    due = durable.now + timedelta(hours=2)

    @planner.handler
    async def plan() -> None:
        cut.using(delay=due).send(0)

    durable.serve(planner, studio)
    client.call(plan)
    client.using(delay=due).send(cut, 0)
    client.using(delay=due - timedelta(days=1)).send(cut, 0)
    durable.advance(seconds=7190)
    assert len([*client.list(status="scheduled")]) == 2
    durable.advance(seconds=20)
    assert [run.status for run in client.list(handler=cut)] == ["succeeded"] * 3
    with pytest.raises(ValueError, match="time zone"):
        client.using(delay=due.replace(tzinfo=None)).send(cut, 0)


def test_rerun_has_the_old_labels_until_it_sets_them(durable: Durable) -> None:
    class Review(Workflow, name="ManagedReview", elsewhere=True):
        @handler(pools=perdure.Pool("review"))
        async def run(self) -> None:
            label(stage="download")
            await download()
            await signal("go", bool)
            label(stage="approval")

    durable.serve(Review)
    run = durable.client.send(Review("r").run)
    run.signal("go", True)
    run.result()
    durable.set_limit("@review", concurrency=0)
    run.rerun(from_step="download")
    assert run.describe().labels == {"stage": "approval"}
    durable.set_limit("@review")
    durable.advance(seconds=1)
    assert run.describe().labels == {"stage": "download"}


def test_retry_reports_a_unique_key_in_use(durable: Durable) -> None:
    client = durable.client
    client.using(unique="k").send(cut, -1)
    durable.advance(seconds=1)
    client.using(unique="k").send(cut, 3600)
    (failure,) = client.list(status="failed").retry(from_failure=False).failures
    assert "another invocation holds its unique key" in failure.reason


def test_sync_module_exports_the_options_of_handlers() -> None:
    for name in ("Gather", "Pool", "Retry", "Schedule", "Unique"):
        assert getattr(sync, name) is getattr(perdure, name)


def test_retry_starts_nothing_twice(durable: Durable) -> None:
    durable.stub(transcribe, "text", fails=[TerminalError("no model")])
    run = labelled(durable.client, "show=a").send(Transcript("t").run)
    selection = durable.client.list(labels={"show": "a"}, since=timedelta(days=1))
    assert [selection.retry(from_failure=False).done for _ in range(2)] == [1, 0]
    assert run.result() == "text"


@pytest.mark.parametrize(
    "filters", [{}, {"labels": {}}, {"service": "Studio", "key": None}, {"status": None}]
)
def test_unset_filter_never_widens_a_change(durable: Durable, filters: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=r"kill.* was refused"):
        durable.client.list(**filters).kill()


@pytest.mark.parametrize(
    "filters",
    [
        {"status": []},
        {"labels": {"customer": None}},
        {"labels": {"a=b": "c"}},
        {"label": {"a": "b"}},
        {"key": 17},
        {"since": datetime.now(UTC).replace(tzinfo=None)},
        {"service": "Other", "handler": cut},
    ],
)
def test_invalid_filter_is_refused(filters: dict[str, Any]) -> None:
    with pytest.raises((TypeError, ValueError)):
        Client().list(**filters)


def test_admin_address_is_not_guessed() -> None:
    assert Client(token="secret")._admin()._transport.origin.authority == b"localhost:9070"
    with pytest.raises(ValueError, match="admin_url"):
        Client("http://server.invalid", token="secret")._admin()


def test_server_before_the_previous_release_is_not_trusted_with_filters() -> None:
    with serving() as old, SyncClient(old.url, admin_url=old.url) as client:
        old.documents["GET", "/version"] = 200, {"server": "perdure", "server_version": "0.12.9"}
        for request in (
            client.list(labels={"a": "b"}).page,
            client.list(labels={"a": "b"}).kill,
            client.list(status="failed").retry,
            lambda: client.invocation(cut, "inv_1").rerun(from_step="transcribe"),
            lambda: client.erase(labels={"a": "b"}),
        ):
            with pytest.raises(TerminalError, match=f"{PREVIOUS_RELEASE} or later"):
                request()
        assert old.requests == []


def test_async_fixture_has_a_client(durable_async: AsyncDurable) -> None:
    async def work() -> None:
        client = durable_async.client
        run = await durable_async.run(Episode("e1").run)
        assert (await client.list(key="e1").signal("verdict", "good")).done == 1
        assert await durable_async.result(run) == "good"
        assert await client.call(cut, 86_400) == Cut(86_400)

    asyncio.run(work())


@pytest.mark.slow
def test_embedded_engine_pages_without_a_port() -> None:
    async def work() -> None:
        async with Embedded(None, studio) as engine:
            ids = {(await labelled(engine, "show=a").send(cut, 3600)).id for _ in range(7)}
            await engine.send(cut, 3600)
            selection = engine.list(labels={"show": "a"})
            first = await selection.page(5)
            last = await selection.page(5, first.cursor)
            assert (len(first.items), len(last.items), last.cursor) == (5, 2, None)
            assert {run.id for run in first.items + last.items} == ids
            assert (await selection.kill()).done == 7
            assert {run.id for run in await engine.list(status="killed")} == ids
        with pytest.raises(Unreachable):
            await selection

    asyncio.run(work())


def test_statuses_and_outcomes_can_be_mixed(durable: Durable) -> None:
    client = durable.client
    failed, paused, succeeded, cancelled, _ = (client.send(cut, n) for n in (-1, 900, 1, 900, 900))
    paused.pause()
    cancelled.cancel()
    succeeded.result()
    mixed = client.list(service=studio, status=["failed", "paused", "cancelled"])
    first = mixed.page(2)
    ids = [run.id for run in first.items + mixed.page(2, first.cursor).items]
    assert sorted(ids) == sorted([failed.id, paused.id, cancelled.id])
    assert len([*client.list(status=["failed", "completed"])]) == 3
    results = mixed.retry(from_failure=False, dry_run=True), mixed.kill(dry_run=True), mixed.purge()
    assert [(each.done, each.skipped) for each in results] == [(2, 1), (1, 2), (2, 1)]
    assert [run.id for run in client.list(status="completed")] == [succeeded.id]
