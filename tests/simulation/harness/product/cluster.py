"""The cluster backend of the whole-product simulation: three nodes, workers, and their faults.

Faults never affect more than one node and one worker at a time, so the cluster always recovers.
"""

import asyncio
import json
import os
import random
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any, TypeVar, cast

from msgspec.structs import replace
from tests.simulation.harness.cluster.cluster_monitor import watching
from tests.simulation.harness.cluster.simulated_cluster import NoProgress, SimulatedCluster
from tests.simulation.harness.environment import ports
from tests.simulation.harness.environment.ports import SimClock, SimEntropy
from tests.simulation.harness.environment.sockets import Sockets
from tests.simulation.harness.node.simulated_node import PARTITIONS, Violation
from tests.simulation.harness.product.backend import MISSING_HOST_TIMEOUT_MS, withhold_slots
from tests.simulation.harness.product.cluster_loop import ProductLoop
from tests.simulation.harness.product.cluster_nodes import NodeProcess, ProductMachine
from tests.simulation.harness.product.cluster_patches import simulated_environment
from tests.simulation.harness.product.cluster_workers import WorkerProcess
from tests.simulation.harness.product.decoded_copies import comparing_decoded_copies

from perdure import App, Client
from perdure.access.store import create_access
from perdure.admin.metrics.listener_statistics import Listener
from perdure.cluster.protocol.failure_detector import NodeState
from perdure.core.invariant import InvariantViolation
from perdure.core.task_supervisor import spawn_critical
from perdure.engine.commands.apply_version import APPLY_VERSION
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.config.cluster_settings import ClusterConfig
from perdure.node.config.invoker_settings import InvokerConfig
from perdure.node.config.model import Config, RetentionConfig
from perdure.sdk.errors import Unreachable
from perdure.sdk.serialization.payloads import PayloadCodec
from perdure.web.buffered_response import fetch
from perdure.web.codec_interface import Headers
from perdure.web.codec_selection import make_client_codec
from perdure.web.connection_pool import HttpClient
from perdure.web.request_stream import RequestStream, StreamFailure, StreamListener

T = TypeVar("T")

NODE_FAULTS = ("kill node", "power loss", "isolate node", "failover")
WORKER_FAULTS = ("kill worker", "freeze worker", "cut off worker")

_ENDINGS = {"kill node": "kill", "power loss": "power", "failover": "stop"}
_DURATIONS_S = (0.05, 0.5, 3.0, 6.0, 12.0)
_UPGRADE_SHARE = 0.25
_UPGRADE_WITHIN_S = 25.0
_OLD_VERSION = APPLY_VERSION - 1
_POLL_S = 0.25
# Longer than the controller's tick, so that any decision that it was about to make has been seen.
_STABLE_S = 3.0
_INGRESS_HOST, _ADMIN_HOST = "ingress.invalid", "admin.invalid"


@dataclass
class FaultWindow:
    """When a fault was in effect, in seconds of ``clock.monotonic()``.

    ``kind`` is in ``NODE_FAULTS`` or ``WORKER_FAULTS``, or else "upgrade" or "leader change".
    ``end`` is infinite until the fault has ended. A step can be repeated after that time, because
    the cluster may not have noticed the fault yet.
    """

    kind: str
    start: float
    end: float = inf


class Cluster:
    """Runs an application on a simulated cluster.

    Attributes:
        is_upgrading: Whether the cluster starts on the previous apply version. By default, the
            dice decide. It remains True after the upgrade.
        upgraded_at: When the last partition was seen on the current version, or None before then
            and if the cluster isn't upgrading.
    """

    new_name = ""
    latency_s = 0.05

    def __init__(
        self, dice: random.Random, retention_s: int, *, is_upgrading: bool | None = None
    ) -> None:
        self._dice = dice = random.Random(dice.getrandbits(64))
        self._loop = ProductLoop(dice.getrandbits(64))
        self.clock = SimClock(self._loop)
        self.faults: list[FaultWindow] = []
        self.thaws_ms: list[int] = []
        is_drawn = dice.random() < _UPGRADE_SHARE
        self.is_upgrading = is_drawn if is_upgrading is None else is_upgrading
        self.upgraded_at: float | None = None
        self._world = world = SimulatedCluster(self._loop, dice.getrandbits(64), faults=0)
        self._sockets = Sockets(random.Random(dice.getrandbits(64)))
        config = Config(
            cluster=ClusterConfig(members=tuple((each.name, each.host) for each in world.machines)),
            invoker=InvokerConfig(
                background_check=False,  # it needs real processes
                missing_host_timeout_ms=MISSING_HOST_TIMEOUT_MS,
            ),
            retention=RetentionConfig(
                journal_ms=retention_s * 1000, idempotency_ms=retention_s * 1000
            ),
            shutdown_timeout_ms=1_000,
        )
        self._machines = [ProductMachine(world, n, config, self._sockets) for n in (1, 2, 3)]
        world.machines = [*self._machines]
        self._isolated: ProductMachine | None = None
        self._worker_count = dice.randint(1, 2)
        self._workers: list[WorkerProcess] = []  # those of the current deployment
        self._all_workers: list[WorkerProcess] = []
        self._node_lock, self._worker_lock = asyncio.Lock(), asyncio.Lock()
        self._disruptions: list[asyncio.Task[None]] = []
        self._is_healing = asyncio.Event()
        self._changed_at = 0.0
        self._known_leaders = set[tuple[int, int]]()

    @property
    def has_faults(self) -> bool:
        return self.fault_count > 0

    @property
    def fault_count(self) -> int:
        return len(self.faults) + (self._leaders() != self._known_leaders)

    @property
    def is_on_old_version(self) -> bool:
        return self.is_upgrading and self.upgraded_at is None

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Runs a scenario, and raises the first failure of a node or of any callback."""
        dice = random.Random(self._dice.getrandbits(64))
        with (
            simulated_environment(dice, self.clock),
            watching(self._world.monitor),
            comparing_decoded_copies(),
        ):
            try:
                result = self._loop.run_until_complete(coroutine)
                self._check()
                return result
            except InvariantViolation as violation:  # A BaseException would end a survey.
                raise Violation(f"a node has stopped: {violation}") from violation
            finally:
                for worker in self._all_workers:
                    worker.threads.close()
                self._loop.discard()

    # --- Starting, deploying and stopping ---------------------------------------------------------

    def set_retention(self, retention: RetentionConfig) -> None:
        for machine in self._machines:
            machine.config = replace(machine.config, retention=retention)

    async def start(self, app: App, version: str = "0") -> None:
        """Forms the cluster, and waits until workers have registered ``app``."""
        old_machine = self._dice.choice(self._machines)
        if self.is_upgrading:
            old_machine.apply_version = _OLD_VERSION
        await create_access(self._world.registers)
        await self._world.start()
        await self._until(self._is_formed, "the cluster has formed")
        await self._issue_key("sim", "service")
        self._watcher = _spawn(self._watch())
        await self.heal()
        self.faults.clear()  # Leaders may move while the cluster forms.
        if self.is_upgrading:
            self._disruptions.append(_spawn(self._upgrade(old_machine)))
        await self.deploy(app, version)

    async def _issue_key(self, name: str, role: str) -> None:
        """Creates the key for workers that start from now on."""
        status, key = await self.admin("POST", "/perdure/keys", {"name": name, "role": role})
        assert status == 201, key
        os.environ["PERDURE_AUTH_TOKEN"] = key["key"]

    async def deploy(self, app: App, version: str) -> None:
        """Replaces the workers. The old ones exit once their running steps have finished."""
        async with self._worker_lock:
            if self.new_name:  # `--replace` needs the permission to deploy
                await self._issue_key(f"deployer-{len(self._all_workers)}", "deployer")
            self._deployed = app, version
            old_workers = self._workers
            self._workers = [self._start_worker() for _ in range(self._worker_count)]
            await self._until(self._are_workers_connected, "the new workers are connected")
            for worker in old_workers:
                worker.drain()

    async def run_beside(self, app: App, version: str, meanwhile: Awaitable[None]) -> None:
        async with self._worker_lock:
            deployed, self._deployed = self._deployed, (app, version)
            worker, self._deployed = self._start_worker(), deployed
            await self._until(worker.is_connected, "the other version's worker is connected")
            await meanwhile
            worker.drain()

    def kill_workers(self) -> None:
        with self._fault("kill worker"):
            for worker in self._workers:
                worker.kill()
        self._workers = []

    async def stop_workers(self, seconds: float) -> None:
        async with self._worker_lock:
            for worker in self._workers:
                worker.drain()
            self._workers = []
            await asyncio.sleep(seconds)
            self._workers = [self._start_worker() for _ in range(self._worker_count)]
            await self._until(self._are_workers_connected, "the new workers are connected")

    async def occupy_workers(self, seconds: float) -> None:
        async with self._worker_lock:
            await withhold_slots([worker.app for worker in self._workers], seconds)

    async def add_worker(self, app: App) -> None:
        self._deployed = app, self._deployed[1]
        self._workers.append(self._start_worker())
        await self._until(self._are_workers_connected, "the new worker is connected")

    async def add_temporary_worker(self, app: App, seconds: float) -> None:
        deployed = self._deployed
        await self.add_worker(app)
        self._deployed = deployed
        self._loop.call_later(seconds, self._workers.pop().drain)

    async def stop(self) -> None:
        """Heals the cluster, and checks that the replicas of each partition are identical."""
        await self.heal()
        self._watcher.cancel()
        self._loop.speed_up()
        for worker in self._all_workers:
            worker.kill()
        await self._world._check_tables()
        self._check()
        for machine in self._machines:
            await machine.end("kill")

    def _start_worker(self) -> WorkerProcess:
        name = f"worker-{len(self._all_workers) + 1}"
        dice = random.Random(self._dice.getrandbits(64))
        worker = WorkerProcess(name, self._machines, self._sockets, dice)
        self._all_workers.append(worker)
        worker.start(*self._deployed, self.new_name)
        return worker

    # --- Access -----------------------------------------------------------------------------------

    def client(self, codec: PayloadCodec | None = None) -> Client:
        """Returns a client whose requests each go to a random healthy node.

        A request that is in flight when its node fails can still raise ``Unreachable``.
        """
        balancers = {
            _INGRESS_HOST: _LoadBalancer(partial(self._choose_port, Listener.INGRESS)),
            _ADMIN_HOST: _LoadBalancer(partial(self._choose_port, Listener.ADMIN)),
        }
        make_codec = partial(make_client_codec, "auto")
        http = HttpClient(make_codec, SimEntropy(self._dice), in_process=cast(Any, balancers))
        return Client(
            f"http://{_INGRESS_HOST}", admin_url=f"http://{_ADMIN_HOST}", codec=codec, http=http
        )

    async def admin(self, method: str, path: str, body: Any = None) -> tuple[int, Any]:
        """Sends one request to the admin API. Returns the status, and the JSON body or None.

        Raises:
            Unreachable: The node failed before it responded.
        """
        content = b"" if body is None else json.dumps(body).encode()
        headers = [(b"content-length", b"%d" % len(content)), (b"accept", b"application/json")]
        if body is not None:
            headers.append((b"content-type", b"application/json"))
        port = self._choose_port(Listener.ADMIN)
        response = await fetch(partial(port.open, method, path, headers), content)
        if isinstance(response, StreamFailure):
            raise Unreachable(response.message)
        return response.status, json.loads(response.body) if response.body else None

    def stores(self) -> list[PartitionStore]:
        """Returns the tables of each partition's most advanced replica."""
        return [
            max(
                (life.host.partitions[partition].processor.store for life in self._lives()),
                key=lambda store: store.applied_lsn,
            )
            for partition in range(PARTITIONS)
        ]

    def _choose_port(self, listener: Listener) -> Any:
        healthy = [life for life in self._lives() if life.machine is not self._isolated]
        return self._dice.choice(healthy).listeners.ports[listener]

    def _lives(self) -> list[NodeProcess]:
        return cast(list[NodeProcess], self._world.lives())

    # --- Faults -----------------------------------------------------------------------------------

    async def disrupt(self, kind: str | None = None) -> None:
        """Starts a fault, which ends by itself. By default, its kind is random.

        If another node or worker is already affected, a similar fault waits for its turn.
        """
        kind = kind or self._dice.choice(NODE_FAULTS + WORKER_FAULTS)
        inject = self._disrupt_node if kind in NODE_FAULTS else self._disrupt_worker
        self._disruptions.append(_spawn(inject(kind, self._dice.choice(_DURATIONS_S))))
        await asyncio.sleep(0)

    async def skip_time(self, seconds: int) -> None:
        """Returns once the nodes have compared their clocks, and adopted the new time."""
        ports.EPOCH_MS += seconds * 1000
        self._changed_at = self.clock.monotonic()
        self._loop.speed_up()
        await self._until(self._are_clocks_right, "the nodes have adopted the new time")

    def _are_clocks_right(self) -> bool:
        return all(self.clock.now_ms() - life.host.clock.now_ms() < 1000 for life in self._lives())

    async def heal(self) -> None:
        """Ends all faults, completes the upgrade, and waits until the cluster is stable."""
        self._is_healing.set()
        await asyncio.gather(*self._disruptions)
        self._disruptions.clear()
        self._is_healing.clear()
        await self._until(lambda: self._loop.is_slow, "the cluster is stable")
        await self._until(self._are_workers_connected, "the workers are connected")

    async def _disrupt_node(self, kind: str, duration_s: float) -> None:
        async with self._node_lock:
            if self._is_healing.is_set():
                return
            leaders = [life for life in self._lives() if life.host.plane.leaderships.led()]
            lives = leaders if leaders and kind == "failover" else self._lives()
            machine = self._dice.choice(lives).machine
            with self._fault(kind):
                if kind == "isolate node":
                    await self._isolate(machine, duration_s)
                else:
                    await machine.end(_ENDINGS[kind])
                    await self._wait_unless_healing(duration_s)
                    await machine.start()

    async def _isolate(self, machine: ProductMachine, duration_s: float) -> None:
        self._isolated = machine
        self._world.network.isolate(machine.host)
        if self._dice.random() < 0.5:  # Otherwise, the former leader still reaches the workers.
            self._sockets.cut.add(machine.name)
        await self._wait_unless_healing(duration_s)
        self._world.network.reconnect(machine.host)
        self._sockets.reconnect(machine.name)
        self._isolated = None

    async def _disrupt_worker(self, kind: str, duration_s: float) -> None:
        async with self._worker_lock:
            if self._is_healing.is_set():
                return
            worker = self._dice.choice(self._workers)
            with self._fault(kind):
                if kind == "kill worker":
                    worker.kill()
                    await self._wait_unless_healing(duration_s)
                    self._workers[self._workers.index(worker)] = self._start_worker()
                elif kind == "freeze worker":
                    self._loop.stop_owner(worker)
                    await self._wait_unless_healing(duration_s)
                    self._loop.continue_owner(worker)
                    self.thaws_ms.append(self.clock.now_ms())
                else:
                    self._sockets.cut.add(worker.name)
                    await self._wait_unless_healing(duration_s)
                    self._sockets.reconnect(worker.name)

    async def _upgrade(self, machine: ProductMachine) -> None:
        await self._wait_unless_healing(self._dice.uniform(0, _UPGRADE_WITHIN_S))
        async with self._node_lock:
            with self._fault("upgrade"):
                await machine.end("stop")
                machine.apply_version = APPLY_VERSION
                await machine.start()
        await self._until(partial(self._has_version, APPLY_VERSION), "all partitions are upgraded")
        self.upgraded_at = self.clock.monotonic()

    @contextmanager
    def _fault(self, kind: str) -> Iterator[None]:
        self._loop.speed_up()
        self.faults.append(window := FaultWindow(kind, self.clock.monotonic()))
        yield
        window.end = self._changed_at = self.clock.monotonic()

    async def _wait_unless_healing(self, duration_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(duration_s):
                await self._is_healing.wait()

    # --- Observing the cluster --------------------------------------------------------------------

    async def _watch(self) -> None:
        """Records changes of leaders, and slows down periodic checks while nothing changes."""
        self._known_leaders, polled_at = self._leaders(), self.clock.monotonic()
        while True:
            await asyncio.sleep(_POLL_S)
            leaders, now = self._leaders(), self.clock.monotonic()
            if leaders != self._known_leaders:
                self.faults.append(FaultWindow("leader change", polled_at, now))
            if leaders != self._known_leaders or not self._is_healthy():
                self._changed_at = now
                self._loop.speed_up()
            elif now - self._changed_at >= _STABLE_S:
                self._loop.slow_down()
            self._known_leaders, polled_at = leaders, now

    def _leaders(self) -> set[tuple[int, int]]:
        """Returns each partition that has a leader, with the leader's epoch."""
        return {led for life in self._lives() for led in life.host.plane.leaderships.led()}

    def _is_healthy(self) -> bool:
        lives = self._lives()
        nodes = [life.host.identity.node_id for life in lives]
        states = {life.host.plane.detector.state(node) for life in lives for node in nodes}
        has_fault = any(window.end == inf for window in self.faults)
        return not has_fault and states == {NodeState.ALIVE} and self._world._has_leaders()

    def _is_formed(self) -> bool:
        version = min(machine.apply_version for machine in self._machines)
        return self._world._has_leaders() and self._has_version(version)

    def _has_version(self, version: int) -> bool:
        return all(store.apply_version == version for store in self.stores())

    def _are_workers_connected(self) -> bool:
        return all(worker.is_connected() for worker in self._workers)

    async def _until(self, condition: Callable[[], bool], description: str) -> None:
        try:
            await self._world.until(condition, description)
        except NoProgress as failure:
            for worker in self._workers:
                failure.add_note(f"{worker.name} logged {worker.reports}")
            raise

    def _check(self) -> None:
        """Raises the failure of a node, a halted partition, or a violated cluster invariant."""
        for life in self._lives():
            if life.supervisor.failure is not None:
                raise life.supervisor.failure
        self._world.check_lives()


def _spawn(work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
    """Starts a task whose failure the next check raises."""
    return spawn_critical(work, "backend")


class _LoadBalancer:
    """Stands in for an ``InProcessServer``, and chooses a node for each request."""

    def __init__(self, choose_port: Callable[[], Any]) -> None:
        self._choose_port = choose_port

    def open(
        self, method: str, target: str, headers: Headers, listener: StreamListener
    ) -> RequestStream:
        return self._choose_port().open(method, target, headers, listener)
