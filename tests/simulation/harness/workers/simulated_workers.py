"""Simulates workers with long steps, while they and their nodes fail.

``python -m tests.simulation.harness.workers.simulated_workers 17`` prints what happens with one
seed, and ``python -m tests.simulation.harness.workers.simulated_workers 0 500`` lists the seeds in
that range that fail.
"""

import asyncio
import logging
import random
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from math import inf
from typing import Any, cast
from unittest.mock import patch

import msgspec
from tests.simulation.harness.cluster.cluster_clients import ClusterClients
from tests.simulation.harness.cluster.cluster_machine import ClusterLife
from tests.simulation.harness.cluster.cluster_monitor import watching
from tests.simulation.harness.cluster.simulated_cluster import (
    THREE,
    NoProgress,
    Shape,
    SimulatedCluster,
)
from tests.simulation.harness.environment.loop import OWNER, SimLoop, run
from tests.simulation.harness.environment.sockets import Sockets
from tests.simulation.harness.node.simulated_node import DAY_MS, Request
from tests.simulation.harness.services.sdk_service import catalogue_of
from tests.simulation.harness.workers.worker_history import ABORT_S, INACTIVITY_S, History
from tests.simulation.harness.workers.worker_processes import NodeSide, SimWorker
from tests.simulation.harness.workers.worker_program import Job, draw_job, make_app

from perdure import App
from perdure.core.hashing import key_partition_key
from perdure.core.ids import make_invocation_id, partition_key_of
from perdure.engine.commands.commands import Cancel, Invoke, Kill
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.tables.invocations import HandlerKind, Source, SourceKind, Target
from perdure.node.invoker.interfaces import DeploymentCaller, Workers
from perdure.node.invoker.session.invocation_session import InvocationSession
from perdure.node.registry.catalogue import Catalogue, Defaults
from perdure.sdk.serving import connecting, endpoint
from perdure.sdk.steps import step_attempt
from perdure.web.client_connection import ClientConnection
from perdure.web.request_stream import CONNECTED_DOMAIN
from perdure.web.server_connection import ServerConnection

_ONE = Shape(nodes=1, replication=1, replicas=1)
_JOBS = 10
_ARRIVALS_S = 40.0
_CROWDED_ARRIVALS_S = 2.0
_FAULTS_S = 80.0
_FINISH_S = 1_200.0  # all jobs may need the same object


class WorkerCluster(SimulatedCluster):
    """The nodes, workers, jobs and faults of one seed."""

    def __init__(self, loop: SimLoop, seed: int, make_app: Callable[[], App] = make_app) -> None:
        super().__init__(loop, seed, THREE if seed % 2 else _ONE, faults=0)
        self.history = History(loop.time)
        self.workers: list[SimWorker] = []
        self._make_app = make_app
        self._is_crowded = seed % 8 >= 6
        self._has_sticky = seed % 8 in (2, 3)
        self._sockets = Sockets(random.Random(self.dice.getrandbits(64)))
        self._sides: dict[ClusterLife, NodeSide] = {}
        self._leaders: object = None
        self._disturbed = set[SimWorker]()
        self._replacements: list[asyncio.Future[None]] = []
        timeouts = Defaults(
            inactivity_timeout_ms=int(INACTIVITY_S * 1000), abort_timeout_ms=int(ABORT_S * 1000)
        )
        self._catalogue = catalogue_of(make_app(), f"http://sim{CONNECTED_DOMAIN}/", timeouts)

    def make_catalogue(self) -> Catalogue:
        return self._catalogue

    def make_caller(self, life: ClusterLife, dice: random.Random) -> DeploymentCaller:
        self._sides[life] = NodeSide(life, self._catalogue, dice)
        return self._sides[life].caller

    def workers_of(self, life: ClusterLife) -> Workers:
        return self._sides[life].workers

    def on_opened(self, life: ClusterLife) -> None:
        self._sides[life].workers.on_listening()

    async def run(self) -> None:
        """Runs all jobs to their end. Afterwards, no step may be running or hold a slot."""
        await self.start()
        for _ in range(self.dice.randint(2, 3)):
            self.add_worker()
        jobs = [draw_job(self.dice, n, self._is_crowded, self._has_sticky) for n in range(_JOBS)]
        self.history.sticky_jobs = {each.undo.job for each in jobs if each.service == "Sticky"}
        work = [self._submit(job) for job in jobs]
        faults = [self._disturb_workers(), self._disturb_workers(), self._disturb_nodes()]
        everything = asyncio.gather(*work, *faults)
        while not everything.done() or self._is_busy():
            self._check()
            await asyncio.sleep(0.5)
        self._check()
        await everything

    def _is_busy(self) -> bool:
        alive = (each for each in self.workers if each.is_alive)
        return bool(self.history.running) or any(
            each.is_draining or each.app.slots.waiting or each.app.slots.total.running
            for each in alive
        )

    def _note_waiting(self) -> None:
        alive = [each for each in self.workers if each.is_alive]
        waiting = [
            steps[0].invocation_id
            for worker in alive
            for live in worker.app.live_steps.values()
            if (steps := [*live.steps.values(), *live.stopping])
            and all(step.awaited_limit for step in steps)
        ]
        busy = {each.worker for each in self.history.running}
        idle = [each.name for each in alive if not (each.is_draining or each.name in busy)]
        self.history.on_waiting(waiting, idle)

    def _check(self) -> None:
        if not self._has_sticky:  # those can't move to an idle worker
            self._note_waiting()
        if self.history.violation is not None:
            raise self.history.violation
        self.check_lives()
        leaders = [(life, list(life.host.plane.leaderships.led())) for life in self.lives()]
        if leaders != self._leaders:
            self._leaders = leaders
            self.history.new_leaders.append(self.loop.time())
        if self.loop.time() > _FINISH_S:
            raise NoProgress(f"jobs, steps or slots remain after {_FINISH_S} s")

    # --- Clients ----------------------------------------------------------------------------------

    async def _submit(self, job: Job) -> None:
        dice, number, key = self.dice, job.undo.job, job.undo.key
        kind = HandlerKind.EXCLUSIVE if key else HandlerKind.SERVICE
        partition_key = key_partition_key(key) if key else dice.getrandbits(64)
        request = Request(
            Invoke(
                id=make_invocation_id(partition_key, dice.getrandbits(128)),
                target=Target(job.service, "run", key or None, kind),
                source=Source(SourceKind.INGRESS),
                sink=None,
                execute_at_ms=0,
                idempotency_key=None,
                completion_retention_ms=DAY_MS,
                journal_retention_ms=DAY_MS,
                input=input_entry([], msgspec.json.encode(job)),
            )
        )
        await asyncio.sleep(dice.uniform(0, _CROWDED_ARRIVALS_S if job.delay else _ARRIVALS_S))
        self.history.note(f"job {number} is submitted: {job}")
        clients = ClusterClients(dice, self.work, self.happened, self.node_clients, 0, self.monitor)
        answered = asyncio.ensure_future(clients.request_until_done(request))
        if (action := dice.choice((None, Cancel, Kill))) is not None:
            await asyncio.wait([answered], timeout=dice.uniform(0, 30))
            # A job in an object's queue would be removed, and its client would submit it again.
            is_queued = key and not any(each.job == number for each in self.history.executions)
            if not (answered.done() or is_queued) and (nodes := self.node_clients()):
                self.history.note(f"job {number}: {action.__name__}")
                if action is Kill:
                    self.history.kills[number] = self.loop.time()
                id = request.command.id
                dice.choice(nodes).propose(action(id), partition_key_of(id), _ignore, _ignore)
        await answered
        self.history.note(f"job {number} has the result {request.result}")

    # --- Faults -----------------------------------------------------------------------------------

    def add_worker(self) -> SimWorker:
        name = f"worker-{len(self.workers) + 1}"
        dice = random.Random(self.dice.getrandbits(64))
        worker = SimWorker(
            name, self.loop, self._sockets, self._open_nodes, self.history, dice, self._make_app
        )
        self.workers.append(worker)
        return worker

    async def disconnect(self, worker: SimWorker, seconds: float) -> None:
        """Resets a worker's connections, and keeps it from reconnecting for a while."""
        self._sockets.reset(worker.name)
        self._sockets.cut.add(worker.name)
        await asyncio.sleep(seconds)
        self._sockets.reconnect(worker.name)

    def _open_nodes(self) -> dict[str, NodeSide]:
        return {life.machine.name: self._sides[life] for life in self.lives()}

    async def _wait_for_next_fault(self, longest_s: float) -> bool:
        await asyncio.sleep(self.dice.uniform(0, longest_s))
        return self.loop.time() < _FAULTS_S

    async def _disturb_workers(self) -> None:
        while await self._wait_for_next_fault(40):
            alive = [each for each in self.workers if each.is_alive]
            if candidates := [each for each in alive if each not in self._disturbed]:
                self._disturbed.add(worker := self.dice.choice(candidates))
                await self._disturb(worker)
                self._disturbed.remove(worker)

    async def _disturb(self, worker: SimWorker) -> None:
        kinds = ("killed", "drained", "reset", "frozen", "cut", "cut")
        kind = self.dice.choice(kinds + ("scaled in",) * 6 * self._has_sticky)
        self.history.note(f"{worker.name} is {kind}")
        if kind == "reset":
            self._sockets.reset(worker.name)
        elif kind in ("frozen", "cut"):
            outage = self.history.begin_outage(kind, worker.name)
            if kind == "frozen":
                self.loop.stop_owner(worker)
                worker.is_frozen = True
            else:
                self._sockets.cut.add(worker.name)
            await asyncio.sleep(self.dice.choice((2, 8, 14, 22, 45, 70)))
            if worker.is_alive:
                self.loop.continue_owner(worker)
            worker.is_frozen = False
            self._sockets.reconnect(worker.name)
            outage.end = self.loop.time()
            self.history.note(f"{worker.name} is back")
            await asyncio.sleep(15)  # or two outages could add up to a longer one
        elif kind == "scaled in":
            if not worker.is_draining:
                worker.drain(self.dice.choice((10.0, 600.0, 600.0)), finishes_sticky=True)
                self._replacements.append(asyncio.ensure_future(self._replace_later(worker)))
        else:
            if not worker.is_draining:
                self._replace(worker)
            if kind == "killed":
                worker.kill()
            elif not worker.is_draining:
                worker.drain(self.dice.choice((inf, 1.0, 5.0)))

    def _replace(self, worker: SimWorker) -> None:
        replacement = self.add_worker()
        if self._has_sticky:
            replacement.machine = worker.machine

    async def _replace_later(self, worker: SimWorker) -> None:
        """Brings a host back once its worker has exited, for the jobs that were left behind."""
        while worker.is_alive:  # noqa: ASYNC110
            await asyncio.sleep(1)
        self._replace(worker)

    async def _disturb_nodes(self) -> None:
        kinds = ["kill", "stop", "power", "pause"] + ["isolate"] * (len(self.machines) > 1)
        while await self._wait_for_next_fault(60):
            machine, kind = self.dice.choice(self.machines), self.dice.choice(kinds)
            self.history.note(f"{machine.name}: {kind}")
            outage = self.history.begin_outage("node", machine.name)
            seconds = self.dice.choice((0.2, 3, 15))
            if kind == "isolate":
                self.network.isolate(machine.host)
                await asyncio.sleep(seconds)
                self.network.reconnect(machine.host)
            elif kind == "pause":
                self.loop.stop_owner(machine.life)
                await asyncio.sleep(seconds)
                self.loop.continue_owner(machine.life)
            else:
                life = machine.life
                if kind == "power":
                    self._sockets.cut.add(machine.name)
                if kind != "stop":
                    self._sockets.reset(machine.name)
                await machine.end(kind)
                self._sockets.reset(machine.name)
                self.loop.kill_owner(life)
                await asyncio.sleep(seconds)
                self._sockets.reconnect(machine.name)
                await machine.start()
            outage.end = self.loop.time()
            self.history.note(f"{machine.name} is back")


def _ignore(outcome: object) -> None:
    """A cancellation or kill may be lost: the job then runs to its end."""


@contextmanager
def _deterministic(seed: int) -> Iterator[None]:
    """Replaces threads and random delays, and the addresses that order sets of objects."""
    numbers = count()

    def by_first_use(self: object) -> int:
        return cast(int, vars(self).setdefault("sim_hash", next(numbers)))

    with ExitStack() as stack:
        for kind in (ClientConnection, ServerConnection, InvocationSession, endpoint._Attempt):
            stack.enter_context(patch.object(kind, "__hash__", by_first_use))
        stack.enter_context(patch.object(connecting, "random", random.Random(seed)))
        stack.enter_context(
            patch.object(step_attempt, "_threads", lambda: cast(Any, OWNER.get()).threads)
        )
        yield


def simulate(
    seed: int,
    scenario: Callable[[WorkerCluster], Awaitable[None]] = WorkerCluster.run,
    make_app: Callable[[], App] = make_app,
) -> History:
    """Runs one seed, by default with random jobs and faults. Failures get the history as a note."""

    async def main(loop: SimLoop) -> History:
        cluster = WorkerCluster(loop, seed, make_app)
        try:
            with watching(cluster.monitor):
                await scenario(cluster)
        except Exception as failure:
            failure.add_note("\n".join(cluster.history.lines))
            raise
        finally:
            for worker in cluster.workers:
                worker.kill()
                worker.threads.close()
        return cluster.history

    with _deterministic(seed):
        return run(seed, main)


def _main(first: int, end: int | None = None) -> None:
    logging.disable()
    if end is None:
        print(*simulate(first).lines, sep="\n")
        return
    totals = Counter[str]()
    for seed in range(first, end):
        try:
            history = simulate(seed)
        except Exception as failure:
            print(f"seed {seed}: {failure!r}", flush=True)
            totals["failed seeds"] += 1
        else:
            totals.update(history.windows, executions=len(history.executions))
    print(dict(totals))


if __name__ == "__main__":
    _main(*map(int, sys.argv[1:]))
