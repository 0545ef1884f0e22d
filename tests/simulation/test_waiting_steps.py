"""A step that finds its worker full moves to one with a free slot, and still runs only once."""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from math import inf
from typing import Any

import msgspec
import pytest
from tests.simulation.harness.cluster.cluster_clients import ClusterClients
from tests.simulation.harness.node.simulated_node import DAY_MS, Request
from tests.simulation.harness.workers.simulated_workers import WorkerCluster, simulate
from tests.simulation.harness.workers.worker_processes import SimWorker
from tests.simulation.harness.workers.worker_program import WORKER

from perdure import App, Retry, Service, current_step, step
from perdure.core.ids import make_invocation_id, partition_key_of
from perdure.engine.commands.commands import Cancel, Invoke, Kill
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.tables.invocations import HandlerKind, Source, SourceKind, Target
from perdure.node.invoker.capacity import worker_slots
from perdure.node.invoker.invoker import Invoker
from perdure.node.workers.workers import Workers
from perdure.sdk.runtime.handler_attempt import HandlerAttempt

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="the sockets have Linux's options"),
]

gpu = Service("Gpu", elsewhere=True, concurrency=1)


def note(name: str) -> None:
    worker, history = WORKER.get()
    history.lines.append(f"{name} on {worker}")


@step
async def work(name: str, seconds: float) -> None:
    note(name)
    await asyncio.sleep(seconds)


@step(retry=Retry(tries=3, first=0.5, jitter=0))
async def fail_at_first() -> None:
    note(f"attempt {current_step().attempt}")
    if current_step().attempt == 1:
        await asyncio.sleep(3)
        raise ConnectionError


@gpu.handler
async def render(name: str, delay: float, seconds: float, limit: float | None = None) -> None:
    await asyncio.sleep(delay)
    try:
        async with asyncio.timeout(limit):
            await work(name, seconds)
    except TimeoutError:
        note(f"timeout of {name}")


@gpu.handler(sticky=True)
async def render_here(name: str, delay: float, seconds: float) -> None:
    await asyncio.sleep(delay)
    await work(name, seconds)


@gpu.handler
async def retry(name: str, delay: float, seconds: float) -> None:
    await asyncio.sleep(delay)
    await fail_at_first()


class Scene:
    """A cluster whose only worker has one slot.

    With ``is_busy``, a step takes that slot after a second and holds it for a minute.
    """

    def __init__(self, cluster: WorkerCluster) -> None:
        self.cluster = cluster
        self.started = cluster.history.lines
        self._requests: list[asyncio.Future[None]] = []

    async def run(self, scenario: Callable[["Scene"], Awaitable[None]], is_busy: bool) -> None:
        await self.cluster.start()
        self.first = self.add_worker("rack-1")
        self.first.app.slots.services["Gpu"].size = 10  # so that it accepts the first attempts
        await asyncio.sleep(5)
        if is_busy:
            self.send("long", delay=1, seconds=60)
        asyncio.get_running_loop().call_later(0.5, self._reduce_slots)
        await scenario(self)

    def _reduce_slots(self) -> None:
        self.first.app.slots.services["Gpu"].size = 1

    def add_worker(self, host: str = "rack-2") -> SimWorker:
        worker = self.cluster.add_worker()
        worker.machine = host
        return worker

    def send(
        self, name: str, handler: str = "render", urgency: int = 3, host: str = "", **options: float
    ) -> Request:
        cluster, dice = self.cluster, self.cluster.dice
        body = msgspec.json.encode({"name": name, "delay": 2, "seconds": 1, **options})
        request = Request(
            Invoke(
                id=make_invocation_id(dice.getrandbits(64), dice.getrandbits(128)),
                target=Target("Gpu", handler, None, HandlerKind.SERVICE),
                source=Source(SourceKind.INGRESS),
                sink=None,
                execute_at_ms=0,
                idempotency_key=None,
                completion_retention_ms=DAY_MS,
                journal_retention_ms=DAY_MS,
                input=input_entry([("x-perdure-urgency", str(urgency))], body),
                host=host,
            )
        )
        clients = ClusterClients(
            dice, cluster.work, cluster.happened, cluster.node_clients, 0, cluster.monitor
        )
        self._requests.append(asyncio.ensure_future(clients.request_until_done(request)))
        return request

    def propose(self, action: type[Cancel | Kill], request: Request) -> None:
        id = request.command.id
        node = self.cluster.node_clients()[0]
        node.propose(action(id), partition_key_of(id), lambda _: None, lambda _: None)

    @property
    def waiting_in_worker(self) -> int:
        return len(self.first.app.slots.waiting)

    @property
    def invokers(self) -> list[Invoker]:
        return [
            each.leader.invoker for life in self.cluster.lives() for each in life.host.partitions
        ]


def play(scenario: Callable[[Scene], Awaitable[None]], seed: int = 0, is_busy: bool = True) -> None:
    simulate(seed, lambda cluster: Scene(cluster).run(scenario, is_busy), partial(App, gpu))


@pytest.mark.parametrize("seed", [0, 1], ids=["one node", "three nodes"])
def test_a_later_worker_takes_all_waiting_steps(seed: int) -> None:
    async def scenario(scene: Scene) -> None:
        requests = [scene.send(name) for name in "abc"]
        await asyncio.sleep(6)
        assert scene.waiting_in_worker == 3
        scene.add_worker()
        await asyncio.sleep(8)
        assert sorted(scene.started[1:]) == [f"{name} on worker-2" for name in "abc"]
        assert all(each.result for each in requests) and not scene.waiting_in_worker

    play(scenario, seed)


@pytest.mark.parametrize("host", ["rack-1", "rack-2"])
def test_an_urgent_invocation_overtakes_steps_in_workers_that_it_can_use(host: str) -> None:
    async def scenario(scene: Scene) -> None:
        scene.send("usual")
        await asyncio.sleep(0.4)
        scene.add_worker()
        await asyncio.sleep(0.4)
        scene.send("other", host="rack-2", delay=0, seconds=99)
        await asyncio.sleep(4)
        scene.send("urgent", urgency=0, host=host, delay=0)
        await asyncio.sleep(4)
        assert scene.waiting_in_worker == (host == "rack-2")
        if host == "rack-1":
            await asyncio.sleep(56)
            assert scene.started.index("urgent on worker-1") == 2
            assert len(scene.started) == 4

    play(scenario)


@pytest.mark.parametrize("cap", [1, 0], ids=["in the worker", "in the node"])
def test_waiting_steps_count_for_autoscaling_and_the_status(
    cap: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker_slots, "HELD_STEPS_PER_WORKER_MAX", cap)

    async def scenario(scene: Scene) -> None:
        scene.send("a")
        await asyncio.sleep(15)
        assert sum(each.count_waiting()["Gpu"] for each in scene.invokers) == 1
        [(handler, waited_ms)] = [wait for each in scene.invokers for wait in each.longest_waits()]
        assert handler == "Gpu/render" and 10_000 < waited_ms <= 13_000
        scene.add_worker()
        await asyncio.sleep(1)
        assert not any(each.count_waiting() or [*each.longest_waits()] for each in scene.invokers)

    play(scenario)


def test_a_draining_worker_gives_up_its_waiting_steps() -> None:
    async def scenario(scene: Scene) -> None:
        scene.send("a")
        await asyncio.sleep(5)
        scene.first.drain(inf)
        await asyncio.sleep(3)
        assert not scene.waiting_in_worker
        scene.add_worker()
        await asyncio.sleep(3)
        assert scene.started == ["long on worker-1", "a on worker-2"]

    play(scenario)


def test_steps_beyond_the_cap_wait_in_the_node_and_still_time_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(worker_slots, "HELD_STEPS_PER_WORKER_MAX", 1)

    async def scenario(scene: Scene) -> None:
        for name, limit in ("a", 50), ("b", 50), ("c", 8):
            scene.send(name, limit=limit)
            await asyncio.sleep(0.1)
        await asyncio.sleep(7)
        assert scene.waiting_in_worker == 1
        await asyncio.sleep(4)
        assert scene.started == ["long on worker-1", "timeout of c on worker-1"]
        scene.add_worker()
        await asyncio.sleep(5)
        assert scene.started[2:] == ["a on worker-2", "b on worker-2"]

    play(scenario)


@pytest.mark.parametrize("is_recalled", [False, True], ids=["in the worker", "in the node"])
@pytest.mark.parametrize("action", [Cancel, Kill])
def test_a_waiting_step_never_starts_after_its_invocation_was_stopped(
    action: type[Cancel | Kill], is_recalled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker_slots, "HELD_STEPS_PER_WORKER_MAX", 0 if is_recalled else 1)

    async def scenario(scene: Scene) -> None:
        request = scene.send("a")
        await asyncio.sleep(7)
        assert scene.waiting_in_worker == (not is_recalled)
        scene.propose(action, request)
        await asyncio.sleep(1)
        assert request.result and not scene.waiting_in_worker
        second = scene.add_worker()
        await asyncio.sleep(3)
        assert scene.started == ["long on worker-1"] and not second.app.slots.total.running

    play(scenario)


@pytest.mark.parametrize("options", [{"handler": "render_here"}, {"host": "Rack-1"}], ids=str)
def test_a_step_moves_only_within_its_host(options: dict[str, Any]) -> None:
    async def scenario(scene: Scene) -> None:
        scene.send("a", **options)
        await asyncio.sleep(1)
        scene.add_worker("rack-2")
        await asyncio.sleep(6)
        assert scene.waiting_in_worker == 1
        scene.add_worker("rack-1")
        await asyncio.sleep(3)
        assert scene.started == ["long on worker-1", "a on worker-3"]

    play(scenario)


def test_an_unused_reservation_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    async def never_respond(*_: object) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(Workers, "recall_steps", never_respond)

    async def scenario(scene: Scene) -> None:
        scene.send("a")
        await asyncio.sleep(6)
        slots = scene.add_worker().app.slots
        await asyncio.sleep(2)
        assert slots.total.running == 1
        scene.send("b", delay=0)
        await asyncio.sleep(5)
        assert scene.started == ["long on worker-1", "b on worker-2"] and not slots.total.running

    play(scenario)


def test_a_reservation_lasts_while_the_journal_arrives(monkeypatch: pytest.MonkeyPatch) -> None:
    feed = HandlerAttempt.feed

    def feed_slowly(attempt: HandlerAttempt, data: bytes) -> None:
        feed(attempt, data[:-1])
        asyncio.get_running_loop().call_later(8, feed, attempt, data[-1:])

    async def scenario(scene: Scene) -> None:
        scene.send("a")
        await asyncio.sleep(6)
        monkeypatch.setattr(HandlerAttempt, "feed", feed_slowly)
        slots = scene.add_worker().app.slots
        await asyncio.sleep(7)
        assert slots.total.running == 1 and scene.started == ["long on worker-1"]
        await asyncio.sleep(3)
        assert scene.started == ["long on worker-1", "a on worker-2"]

    play(scenario)


def test_a_step_that_gets_its_slot_during_the_move_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    recall_steps = Workers.recall_steps

    async def recall_late(*args: Any) -> bool | None:
        await asyncio.sleep(2)
        return await recall_steps(*args)

    monkeypatch.setattr(Workers, "recall_steps", recall_late)

    async def scenario(scene: Scene) -> None:
        scene.send("short", delay=1, seconds=6)
        request = scene.send("a", seconds=4)
        await asyncio.sleep(6)
        slots = scene.add_worker().app.slots
        await asyncio.sleep(0.9)
        assert slots.total.running == 1
        await asyncio.sleep(1.7)
        assert not slots.total.running
        await asyncio.sleep(4)
        assert scene.started == ["short on worker-1", "a on worker-1"] and request.result

    play(scenario, is_busy=False)


def test_a_step_keeps_its_attempt_number_when_it_moves() -> None:
    async def scenario(scene: Scene) -> None:
        scene.send("flaky", "retry", delay=1)
        scene.send("long", seconds=60)
        await asyncio.sleep(8)
        assert scene.waiting_in_worker == 1
        scene.add_worker()
        await asyncio.sleep(3)
        assert scene.started == [
            "attempt 1 on worker-1",
            "long on worker-1",
            "attempt 2 on worker-2",
        ]

    play(scenario, is_busy=False)


def test_a_move_uses_up_no_attempt() -> None:
    async def scenario(scene: Scene) -> None:
        scene.send("flaky", "retry")
        await asyncio.sleep(6)
        scene.add_worker()
        await asyncio.sleep(2)
        assert scene.started == ["long on worker-1", "attempt 1 on worker-2"]

    play(scenario)
