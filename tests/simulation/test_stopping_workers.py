"""A stopping worker logs its sticky invocations, or with ``--finish-sticky`` finishes them."""

import asyncio
import logging
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from math import inf

import msgspec
import pytest
from tests.simulation.harness.cluster.cluster_clients import ClusterClients
from tests.simulation.harness.node.simulated_node import DAY_MS, Request
from tests.simulation.harness.workers.simulated_workers import WorkerCluster, simulate
from tests.simulation.harness.workers.worker_processes import SimWorker
from tests.simulation.harness.workers.worker_program import WORKER

from perdure import App, Retry, Service, current_step, step
from perdure.core.ids import format_invocation_id, make_invocation_id, partition_key_of
from perdure.engine.commands.commands import Invoke, Kill
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.tables.invocations import HandlerKind, Source, SourceKind, Target
from perdure.node.invoker.sticky_reviews import StickyReviews

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="the sockets have Linux's options"),
]

builds = Service("Builds", elsewhere=True, concurrency=1)
others = Service("Others", elsewhere=True)
GRACE_S = 600


@step
async def work(name: str, seconds: float = 2) -> None:
    worker, history = WORKER.get()
    history.lines.append(f"{name} on {worker}")
    await asyncio.sleep(seconds)


@step(retry=Retry(first=20, jitter=0))
async def fail_once() -> None:
    if current_step().attempt == 1:
        raise ConnectionError


@step(retry=Retry(first=900, jitter=0))
async def fail_for_long() -> None:
    raise ConnectionError


@others.handler
async def respond(seconds: float) -> None:
    await asyncio.sleep(seconds)


# The simulated nodes suspend an attempt that has been idle for five seconds.
WAITS: dict[str, Callable[[], Awaitable[object]]] = {
    "step": lambda: work("between"),
    "brief sleep": lambda: asyncio.sleep(3),
    "sleep": lambda: asyncio.sleep(40),
    "call": lambda: respond(40),
    "backoff": fail_once,
    "long sleep": lambda: asyncio.sleep(900),
    "long call": lambda: respond(900),
    "long backoff": fail_for_long,
}


async def _build(wait: str) -> None:
    await work("first")
    await WAITS[wait]()
    await work("last")


@builds.handler(sticky=True)
async def build(wait: str) -> None:
    await _build(wait)


@builds.handler
async def build_anywhere(wait: str) -> None:
    await _build(wait)


class Scene:
    """A cluster whose first worker, on ``rack-1``, has one slot for builds."""

    def __init__(self, cluster: WorkerCluster) -> None:
        self.cluster = cluster
        self.started = cluster.history.lines
        self._requests: list[asyncio.Future[None]] = []

    async def run(self, scenario: Callable[["Scene"], Awaitable[None]]) -> None:
        await self.cluster.start()
        self.first = self.add_worker("rack-1")
        await asyncio.sleep(5)
        await scenario(self)

    def add_worker(self, host: str = "rack-2") -> SimWorker:
        worker = self.cluster.add_worker()
        worker.machine = host
        return worker

    def send(self, wait: str, handler: str = "build", host: str = "") -> Request:
        cluster, dice = self.cluster, self.cluster.dice
        request = Request(
            Invoke(
                id=make_invocation_id(dice.getrandbits(64), dice.getrandbits(128)),
                target=Target("Builds", handler, None, HandlerKind.SERVICE),
                source=Source(SourceKind.INGRESS),
                sink=None,
                execute_at_ms=0,
                idempotency_key=None,
                completion_retention_ms=DAY_MS,
                journal_retention_ms=DAY_MS,
                input=input_entry([], msgspec.json.encode(wait)),
                host=host,
            )
        )
        clients = ClusterClients(
            dice, cluster.work, cluster.happened, cluster.node_clients, 0, cluster.monitor
        )
        self._requests.append(asyncio.ensure_future(clients.request_until_done(request)))
        return request

    async def stop(self, grace_s: float = GRACE_S, *, finishes_sticky: bool = True) -> float:
        """Stops the first worker, and returns how many seconds it took to exit."""
        now = self.cluster.loop.time
        stopped_at = now()
        self.first.drain(grace_s, finishes_sticky=finishes_sticky)
        while self.first.is_alive:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        seconds = now() - stopped_at
        await asyncio.sleep(1)
        return seconds


def play(scenario: Callable[[Scene], Awaitable[None]], seed: int = 0) -> None:
    simulate(seed, lambda cluster: Scene(cluster).run(scenario), partial(App, builds, others))


def left_behind(caplog: pytest.LogCaptureFixture) -> str:
    warnings = (each.getMessage() for each in caplog.records if each.levelno == logging.WARNING)
    return "".join(each for each in warnings if "sticky invocation" in each)


def name_of(request: Request) -> str:
    return format_invocation_id(request.command.id)


@pytest.mark.parametrize(
    ("wait", "stop_after_s", "seed"),
    [
        *((wait, 1, 0) for wait in ("step", "brief sleep", "sleep", "call", "backoff")),
        *((wait, 15, 0) for wait in ("sleep", "call", "backoff")),
        ("sleep", 1, 1),
        ("call", 15, 1),
    ],
)
def test_an_invocation_in_a_short_wait_finishes(
    wait: str, stop_after_s: float, seed: int, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(scene: Scene) -> None:
        request = scene.send(wait)
        await asyncio.sleep(0.5)
        scene.add_worker()
        await asyncio.sleep(stop_after_s)
        assert await scene.stop() < 50
        assert request.result and scene.started.count("last on worker-1") == 1

    play(scenario, seed)
    assert not left_behind(caplog)


@pytest.mark.parametrize(
    ("wait", "seconds"), [("long sleep", 3), ("long backoff", 3), ("long call", 63)]
)
def test_an_invocation_in_a_long_wait_is_left_behind(
    wait: str, seconds: float, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(scene: Scene) -> None:
        request = scene.send(wait)
        await asyncio.sleep(1)
        scene.add_worker()
        assert await scene.stop() < seconds
        assert f"{name_of(request)} (Builds/build)" in left_behind(caplog)

    play(scenario)


def test_a_call_to_a_named_host_finishes_but_others_move() -> None:
    async def scenario(scene: Scene) -> None:
        named = scene.send("brief sleep", "build_anywhere", host="rack-1")
        await asyncio.sleep(2.5)
        scene.send("step", "build_anywhere")
        await asyncio.sleep(1)
        scene.add_worker()
        await scene.stop()
        assert named.result and "between on worker-2" in scene.started

    play(scenario)


def test_invocations_that_wait_for_a_slot_finish_but_new_ones_never_start() -> None:
    async def scenario(scene: Scene) -> None:
        begun = []
        for _ in range(4):
            begun.append(scene.send("sleep"))
            await asyncio.sleep(2.1)
        await asyncio.sleep(33)
        begun.append(scene.send("step"))
        await asyncio.sleep(4)
        stopping = asyncio.ensure_future(scene.stop())
        await asyncio.sleep(0.5)
        new = [scene.send("step"), scene.send("step", host="rack-1")]
        await stopping
        assert all(each.result for each in begun) and not any(each.result for each in new)
        assert scene.started.count("first on worker-1") == len(begun)

    play(scenario)


def test_the_grace_period_limits_the_wait(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(scene: Scene) -> None:
        request = scene.send("sleep")
        await asyncio.sleep(1)
        assert 10 <= await scene.stop(10) < 12
        assert name_of(request) in left_behind(caplog)

    play(scenario)


def test_the_idle_leaders_of_a_cluster_report_too() -> None:
    async def scenario(scene: Scene) -> None:
        scene.send("long sleep")
        await asyncio.sleep(20)
        assert await scene.stop() < 1

    play(scenario, seed=1)


def test_a_kill_ends_the_wait(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(scene: Scene) -> None:
        id = scene.send("sleep").command.id
        await asyncio.sleep(1)
        stopping = asyncio.ensure_future(scene.stop())
        await asyncio.sleep(10)
        node = scene.cluster.node_clients()[0]
        node.propose(Kill(id), partition_key_of(id), lambda _: None, lambda _: None)
        assert await stopping < 12

    play(scenario)
    assert not left_behind(caplog)


@pytest.mark.parametrize("finishes_sticky", [False, True])
def test_an_invocation_that_ended_in_another_process_is_forgotten(
    finishes_sticky: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(scene: Scene) -> None:
        request = scene.send("backoff")
        await asyncio.sleep(10)
        scene.first.app.slots.services["Builds"].size = 0
        scene.add_worker("rack-1")
        await asyncio.sleep(20)
        assert request.result and "last on worker-2" in scene.started
        assert await scene.stop(finishes_sticky=finishes_sticky) < 1

    play(scenario)
    assert not left_behind(caplog)


@pytest.mark.parametrize("wait", ["step", "long sleep"])
def test_by_default_a_worker_only_finishes_its_step_and_logs_the_rest(
    wait: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(scene: Scene) -> None:
        request = scene.send(wait)
        await asyncio.sleep(3)
        assert await scene.stop(finishes_sticky=False) < 2
        assert not request.result and "is leaving 1 unfinished" in left_behind(caplog)
        assert name_of(request) in left_behind(caplog)

    play(scenario)


def test_a_reload_hands_the_invocation_to_the_new_worker(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(scene: Scene) -> None:
        scene.send("step")
        await asyncio.sleep(1)
        scene.add_worker("rack-1")
        assert await scene.stop(inf) < 2
        assert "between on worker-2" in scene.started

    play(scenario)
    assert not left_behind(caplog)


@pytest.mark.parametrize(("wait", "finishes"), [("brief sleep", True), ("sleep", False)])
def test_with_an_older_node_only_open_attempts_finish(
    wait: str, finishes: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def never_ask(*_: object) -> None:
        pass

    monkeypatch.setattr(StickyReviews, "poll", never_ask)

    async def scenario(scene: Scene) -> None:
        request = scene.send(wait)
        await asyncio.sleep(1)
        assert await scene.stop() < 8
        assert bool(request.result) == finishes != bool(left_behind(caplog))

    play(scenario)
