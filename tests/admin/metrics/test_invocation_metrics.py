"""The metrics of finished and paused invocations, on a single node and in a cluster."""

import asyncio
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from tests.admin.api.running_node import serve
from tests.admin.metrics.metrics_harness import MetricsHarness, ScenarioRunner, Scrape
from tests.support.calls import post_json, request
from tests.support.child_process import ManagedProcess
from tests.support.cluster import Cluster
from tests.support.polling import until

from perdure.engine.tables.daily_totals import DURATION_MS, FAILED
from perdure.node.partition.outcome_counts import OUTCOMES

pytestmark = pytest.mark.slow

TOTAL, SECONDS = "perdure_invocations_total", "perdure_invocation_seconds_total"
PAUSED = "perdure_invocations_paused"
UNAWAITED = "perdure_unawaited_rejections_total"
TASKS = "perdure_django_tasks_total"
TASKS_UNAWAITED = "perdure_django_task_unawaited_rejections_total"


@pytest.fixture(scope="module")
def jobs() -> Iterator[str]:
    url, process = serve("tests.admin.metrics.outcome_services:APP")
    yield url
    process.kill()
    process.wait()


@pytest.fixture
def tasks() -> Iterator[str]:
    url, process = serve("tests.admin.metrics.outcome_services:TASKS_APP")
    yield url
    process.kill()
    process.wait()


@pytest.fixture
def node(tmp_path: Path, jobs: str) -> Iterator[ScenarioRunner]:
    runner = ScenarioRunner(MetricsHarness(tmp_path))
    runner.run(runner.harness.register(jobs))
    yield runner
    runner.close()


def port_of(url: str) -> int:
    port = urlsplit(url).port
    assert port is not None
    return port


def counted(*scrapes: Scrape) -> dict[tuple[str, str], float]:
    """Returns the counts that aren't 0, by handler and outcome."""
    found = Counter[tuple[str, str]]()
    for scrape in scrapes:
        for labels, value in scrape.samples(TOTAL):
            found[labels["handler"], labels["outcome"]] += int(value)
    return dict(+found)


async def send(ingress: int, handler: str, headers: dict[str, str] | None = None) -> str:
    response = await request(ingress, "POST", f"/Jobs/{handler}/send", b"", headers)
    assert response.status == 202, response
    return str(response.json()["invocationId"])


async def wait_status(admin: int, id: str, status: str) -> None:
    await until(
        partial(request, admin, "GET", f"/perdure/invocations/{id}"),
        lambda response: response.status == 200 and response.json()["status"] == status,
    )


async def act(admin: int, id: str, verb: str) -> None:
    response = await request(admin, "PATCH", f"/invocations/{id}/{verb}")
    assert response.status in (200, 202), response


async def paused_notes(admin: int) -> list[tuple[str, str]]:
    problems = (await request(admin, "GET", "/perdure/cluster")).json()["problems"]
    return [(each["severity"], each["what"]) for each in problems if "paused" in each["what"]]


def test_series_start_at_zero_for_each_handler(node: ScenarioRunner) -> None:
    scrape = node.run(node.harness.scrape())
    handlers = ("answer", "give_up", "get_stuck", "wait")
    counts = {(s["service"], s["handler"], s["outcome"]): n for s, n in scrape.samples(TOTAL)}
    assert counts == {("Jobs", each, outcome): 0 for each in handlers for outcome in OUTCOMES}
    assert {s["handler"]: n for s, n in scrape.samples(SECONDS)} == dict.fromkeys(handlers, 0)
    assert {s["handler"]: n for s, n in scrape.samples(UNAWAITED)} == dict.fromkeys(handlers, 0)


def test_outcomes_are_told_apart_and_not_counted_again(node: ScenarioRunner) -> None:
    async def scenario(harness: MetricsHarness) -> None:
        ingress, admin = port_of(harness.info.ingress_url), port_of(harness.info.admin_url)
        # A handler's own 409 has the same status as a cancellation or a missed deadline.
        for status in (200, 400, 409, 499, 500, 503):
            assert (await harness.call("/Jobs/answer", status)).status == status
        for _ in range(2):  # The second call only fetches the first one's result.
            await harness.call("/Jobs/answer", 200, **{"idempotency-key": "once"})
        await harness.call("/Jobs/give_up")
        await harness.call("/Jobs/wait", **{"x-perdure-deadline": "200ms"})
        for verb in ("cancel", "kill"):
            await wait_status(admin, id := await send(ingress, "wait"), "suspended")
            await act(admin, id, verb)
            await wait_status(admin, id, "completed")

        scrape = await harness.scrape()
        assert counted(scrape) == {
            ("answer", "succeeded"): 2,
            ("answer", "rejected"): 3,
            ("answer", "failed"): 2,
            ("give_up", "failed"): 1,
            ("wait", "timed_out"): 1,
            ("wait", "canceled"): 1,
            ("wait", "killed"): 1,
        }
        stores = [each.processor.store for each in harness.node.components.runtime.partitions]
        rows = [row.counts for store in stores for _, row in store.daily_totals.scan(b"", 100)]
        assert sum(sum(row[:24]) for row in rows) == scrape.total(TOTAL) == 11
        assert sum(sum(row[FAILED : FAILED + 24]) for row in rows) == 7
        assert scrape.total(SECONDS) == pytest.approx(sum(row[DURATION_MS] for row in rows) / 1000)
        assert scrape.total(SECONDS, handler="wait") >= 0.19

        await harness.node.stop(is_clean=False)  # The next start replays the log.
        await harness.open()
        await harness.call("/Jobs/answer", 200)
        assert counted(await harness.scrape()) == {("answer", "succeeded"): 1}

    node.run(scenario(node.harness))


def test_rejection_is_unawaited_only_if_no_client_waits(node: ScenarioRunner) -> None:
    async def scenario(harness: MetricsHarness) -> None:
        assert (await harness.call("/Jobs/answer", 404)).status == 404
        for status in (200, 402, 422, 500):
            await harness.call("/Jobs/answer/send", status)
        scrape = await until(harness.scrape, lambda scrape: scrape.total(TOTAL) == 5)
        assert scrape.total(TOTAL, outcome="rejected") == 3
        assert scrape.total(UNAWAITED) == 2
        assert not [*scrape.samples(TASKS)]

    node.run(scenario(node.harness))


def test_django_tasks_are_also_counted_separately(node: ScenarioRunner, tasks: str) -> None:
    async def scenario(harness: MetricsHarness) -> None:
        await harness.register(tasks)
        for task, status in [("resize", 200), ("resize", 200), ("mail", 500), ("charge", 402)]:
            await harness.call(f"/DjangoTask/{task}/run/send", status)
        scrape = await until(harness.scrape, lambda scrape: scrape.total(TOTAL) == 8)
        assert {(s["task"], s["outcome"]): n for s, n in scrape.samples(TASKS) if n} == {
            ("resize", "succeeded"): 2,
            ("mail", "failed"): 1,
            ("charge", "rejected"): 1,
        }
        assert {s["task"]: n for s, n in scrape.samples(TASKS_UNAWAITED) if n} == {"charge": 1}
        # The handler that the task called was rejected too, but the task was waiting for it.
        assert {s["handler"]: n for s, n in scrape.samples(UNAWAITED) if n} == {"run": 1}
        of_handler = [n for s, n in scrape.samples(TOTAL) if s["service"] == "DjangoTask"]
        assert (len(of_handler), sum(of_handler)) == (len(OUTCOMES), 4)

    node.run(scenario(node.harness))


@pytest.mark.parametrize("is_clean", [True, False], ids=["from-tables", "from-log"])
def test_paused_invocations_are_counted_across_a_restart(
    node: ScenarioRunner, is_clean: bool
) -> None:
    async def scenario(harness: MetricsHarness) -> None:
        ingress, admin = port_of(harness.info.ingress_url), port_of(harness.info.admin_url)
        assert (await harness.scrape()).total(PAUSED) == 0
        stuck, waiting = await send(ingress, "get_stuck"), await send(ingress, "wait")
        await wait_status(admin, waiting, "suspended")
        await act(admin, waiting, "pause")
        for id in (stuck, waiting):
            await wait_status(admin, id, "paused")
        assert (await harness.scrape()).total(PAUSED) == 2
        assert await paused_notes(admin) == [("note", "one has 2 paused invocations")]

        await harness.node.stop(is_clean=is_clean)
        await harness.open()
        admin = port_of(harness.info.admin_url)
        assert (await harness.scrape()).total(PAUSED) == 2
        await act(admin, waiting, "resume")
        assert await paused_notes(admin) == [("note", "one has 1 paused invocation")]
        await act(admin, stuck, "kill")
        assert (await harness.scrape()).total(PAUSED) == 0
        assert await paused_notes(admin) == []

    node.run(scenario(node.harness))


async def scrape_all(ports: Sequence[int]) -> list[Scrape]:
    return [Scrape((await request(port, "GET", "/metrics")).body.decode()) for port in ports]


@pytest.mark.long
def test_cluster_counts_once_and_keeps_paused_count_after_failover(
    tmp_path: Path, jobs: str
) -> None:
    async def scenario(servers: Cluster) -> None:
        await servers.wait_healthy()
        await servers.wait_balanced()
        first, second, victim = servers.nodes
        await first.register(port_of(jobs))
        for each in servers.nodes:
            await each.wait_for_service("Jobs")
        for _ in range(24):
            assert (await post_json(first.ingress_port, "/Jobs/answer", 500)).status == 500
        ids = [await send(first.ingress_port, "get_stuck") for _ in range(24)]
        for id in ids:
            await wait_status(first.admin_port, id, "paused")
        before = await scrape_all([each.own_port for each in servers.nodes])
        assert counted(*before) == {("answer", "failed"): 24}
        assert sum(each.total(PAUSED) for each in before) == 24
        notes = await paused_notes(first.admin_port)
        assert sum(int(what.split()[2]) for _, what in notes) == 24

        victim.kill()
        await servers.wait_led([first, second])
        after = await until(
            partial(scrape_all, [first.own_port, second.own_port]),
            lambda scrapes: sum(each.total(PAUSED) for each in scrapes) == 24,
        )
        assert counted(*after) == counted(*before[:2])

    servers = Cluster(tmp_path)
    servers.start()
    try:
        asyncio.run(scenario(servers))
    finally:
        for each in servers.nodes:
            ManagedProcess.close(each)
