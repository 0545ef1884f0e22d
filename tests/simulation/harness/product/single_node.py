"""The single-node backend: one real node with in-memory storage, and real workers.

Workers connect with the SDK's own code, over simulated sockets. Clients call the node directly.
"""

import asyncio
import json
import random
from collections.abc import Awaitable, Coroutine, Iterator, MutableSet
from contextlib import contextmanager
from math import inf
from types import SimpleNamespace
from typing import Any, TypeVar, cast
from unittest.mock import patch
from urllib.parse import parse_qs, urlsplit

import msgspec
from tests.simulation.harness.environment.handler_threads import simulated_handler_threads
from tests.simulation.harness.environment.loop import OrderedLoop
from tests.simulation.harness.environment.replay_slices import random_replay_slices
from tests.simulation.harness.environment.sockets import Sockets
from tests.simulation.harness.product.backend import HOST, MISSING_HOST_TIMEOUT_MS, withhold_slots
from tests.simulation.harness.product.decoded_copies import comparing_decoded_copies
from tests.simulation.harness.product.manifests import cached_schemas, restarted

from perdure import App, Client, PayloadCodec, Unreachable
from perdure.admin.metrics.listener_statistics import Listener
from perdure.core import entropy
from perdure.embed import embedded_node
from perdure.embed.testing.virtual_time import InlineExecutor
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.config.invoker_settings import InvokerConfig
from perdure.node.config.model import Config, RetentionConfig, WorkerConfig
from perdure.node.workers.connections import WorkerInfo
from perdure.sdk.client import async_client, transport
from perdure.sdk.serving import connecting
from perdure.sdk.serving.endpoint import Endpoint
from perdure.sdk.steps import running as running_steps
from perdure.server.host_process import HostProcess
from perdure.storage.memory import MemoryStorage
from perdure.storage.wal import WalSizes
from perdure.web.buffered_response import WholeResponse
from perdure.web.codec_selection import make_client_codec
from perdure.web.connection_pool import HttpClient
from perdure.web.in_process import InProcessServer
from perdure.web.upgrade import Answer

T = TypeVar("T")

_EPOCH_MS = 1_800_000_000_000
_FIRST_VERSION = "first"
_LINGER_S = 0.05  # the kernel still delivers what a process has sent before it exits
_NODE = "node"


class _VirtualLoop(OrderedLoop):
    """The event loop, which is also the clock."""

    monotonic = OrderedLoop.time
    offset_ms = 0  # the error of the wall clock

    def __init__(self) -> None:
        super().__init__(seed=0)
        self.set_task_factory(None)

    def now_ms(self) -> int:
        return _EPOCH_MS + self.offset_ms + round(self._now * 1000)

    def _collect(self, loop: object, context: dict[str, Any]) -> None:
        if "handle" in context:  # a callback has raised, as opposed to a task that was abandoned
            self.failures.append(context["exception"])


class OrderedSet(dict[T, None], MutableSet[T]):
    """Replaces sets of objects, whose order would depend on their addresses."""

    def add(self, value: T) -> None:
        self[value] = None

    def discard(self, value: T) -> None:
        self.pop(value, None)


class _Worker:
    """A process that serves one version of the program. It is its connector's route, too."""

    is_local = True

    def __init__(self, backend: "SingleNode", name: str, app: App, version: str) -> None:
        self.name, self.app, self.version = name, app, version
        self._backend = backend
        self._endpoint = Endpoint(app, backend.clock)
        self._endpoint._attempts = OrderedSet()
        self.is_connected = asyncio.Event()
        program = connecting.Program(
            name=backend.new_name or "program", version=version, replaces=bool(backend.new_name)
        )
        connector = connecting.Connector(
            app, self._endpoint, program, "http://node", lambda *_: None
        )
        connector._id, connector._route, connector.on_connected = name, self, self.is_connected.set
        self._connecting = asyncio.create_task(connector.run())

    async def post(self, path: str, body: bytes) -> Answer:
        response = await _exchange(self._backend.client(), "POST", path, body)
        return Answer(response.status, response.headers, response.body)

    async def upgrade(self, target: str) -> Answer:
        url = urlsplit(target)
        info = WorkerInfo(
            id=self.name,
            machine=self.app.context.get(HOST, self.name),
            pid=1,
            deployment=url.path.rpartition("/")[2],
            caller="process",
            since_ms=self._backend.clock.now_ms(),
            is_draining="draining" in parse_qs(url.query),
        )
        return Answer(101, [], transport=self._backend.accept(info))

    async def drain(self) -> None:
        """Lets running steps finish, and then exits."""
        await self._endpoint.aclose(grace_s=inf)
        await asyncio.sleep(_LINGER_S)
        self.exit()
        await self._endpoint._cancel_steps()  # of attempts that arrived during the shutdown

    def exit(self) -> None:
        self._connecting.cancel()
        self._backend.sockets.reset(self.name)


class SingleNode:
    """Implements ``Backend``. Its fault is a crash of the node, alone or with its workers."""

    has_faults = is_on_old_version = False
    fault_count = 0
    thaws_ms = ()
    latency_s = 0.015
    new_name = ""

    def __init__(self, dice: random.Random, retention_s: int) -> None:
        self.clock = _VirtualLoop()
        self.sockets = Sockets(dice)
        self._dice = dice
        self._storage = MemoryStorage()
        self._config = Config(
            shutdown_timeout_ms=0,
            worker=WorkerConfig(partition_count=2),
            invoker=InvokerConfig(
                background_check=False,  # it needs real processes
                missing_host_timeout_ms=MISSING_HOST_TIMEOUT_MS,
            ),
            retention=RetentionConfig(
                journal_ms=retention_s * 1000, idempotency_ms=retention_s * 1000
            ),
        )
        self._listeners: dict[str, InProcessServer] = {}  # by host, for clients
        self._is_up = False
        self._workers: list[_Worker] = []  # the last one is current
        self._draining: list[asyncio.Task[None]] = []

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        with self._deterministic():
            try:
                result = self.clock.run_until_complete(coroutine)
                if self.clock.failures:
                    raise self.clock.failures[0]
                return result
            finally:
                while tasks := asyncio.all_tasks(self.clock):
                    for task in tasks:
                        task.cancel()
                    self.clock.run_until_complete(asyncio.sleep(0))
                self.clock.close()

    @contextmanager
    def _deterministic(self) -> Iterator[None]:
        with (
            patch.object(entropy, "os", SimpleNamespace(urandom=self._dice.randbytes)),
            patch.object(entropy.SystemEntropy, "_pool", iter([])),
            patch.object(embedded_node, "_NUMBERS", iter(range(1, 1000))),
            patch.object(async_client, "SystemClock", lambda: self.clock),
            patch.object(transport, "SystemClock", lambda: self.clock),
            patch.object(connecting, "random", self._dice),
            patch.object(running_steps, "unfinished", OrderedSet()),
            cached_schemas(),
            comparing_decoded_copies(),
            simulated_handler_threads(self._dice),
            random_replay_slices(self._dice),
        ):
            yield

    def set_retention(self, retention: RetentionConfig) -> None:
        self._config = msgspec.structs.replace(self._config, retention=retention)

    async def skip_time(self, seconds: int) -> None:
        self.clock.offset_ms += seconds * 1000

    async def start(self, app: App, version: str = _FIRST_VERSION) -> None:
        await self._boot()
        await self._start_worker(app, version)

    async def _boot(self) -> None:
        process = HostProcess(
            self.clock,
            InlineExecutor,
            storage=self._storage,
            wal_sizes=WalSizes(first_file=1 << 20),
        )
        unused = InProcessServer(cast(Any, None))  # no service is embedded
        self._node = embedded_node.EmbeddedNode(self._config, unused, host_process=process)
        await self._node.start(has_new_services=False)
        for listener in (Listener.INGRESS, Listener.ADMIN):
            self._listeners[_host_of(listener)] = self._node._listeners.servers[listener]
        self._is_up = True

    async def _start_worker(self, app: App, version: str) -> None:
        self._workers.append(_Worker(self, f"worker-{len(self._workers)}", app, version))
        await self._workers[-1].is_connected.wait()

    def accept(self, worker: WorkerInfo) -> asyncio.Transport:
        """Connects a worker to the node, and returns the worker's end of the connection."""
        if not self._is_up:
            raise ConnectionRefusedError("the node is down")
        workers_end, nodes_end = self.sockets.pair(worker.id, _NODE)
        self._node.node.components.programs.get().accept(worker, is_local=True)(nodes_end)
        return workers_end

    async def deploy(self, app: App, version: str) -> None:
        old = self._workers[-1]
        if version == old.version:  # a restart
            await old.drain()
            await self._start_worker(app, version)
        else:  # a rolling deploy
            await self._start_worker(app, version)
            self._draining.append(asyncio.create_task(old.drain()))

    async def run_beside(self, app: App, version: str, meanwhile: Awaitable[None]) -> None:
        await self._start_worker(app, version)
        self._workers.insert(0, worker := self._workers.pop())
        await meanwhile
        self._draining.append(asyncio.create_task(worker.drain()))

    def kill_workers(self) -> None:
        self._workers[-1].exit()
        _kill_steps()

    async def stop_workers(self, seconds: float) -> None:
        old = self._workers[-1]
        await old.drain()
        await asyncio.sleep(seconds)
        await self._start_worker(old.app.context.run(restarted, old.app), old.version)

    async def occupy_workers(self, seconds: float) -> None:
        await withhold_slots([self._workers[-1].app], seconds)

    async def add_worker(self, app: App) -> None:
        await self._start_worker(app, self._workers[-1].version)

    async def add_temporary_worker(self, app: App, seconds: float) -> None:
        await self.add_worker(app)
        self._workers.insert(0, worker := self._workers.pop())

        async def leave() -> None:
            await asyncio.sleep(seconds)
            await worker.drain()

        self._draining.append(asyncio.create_task(leave()))

    def client(self, codec: PayloadCodec | None = None) -> Client:
        assert self._listeners, "before the node starts, a client would use the real network"
        http = HttpClient(make_client_codec, entropy.SystemEntropy(), in_process=self._listeners)
        ingress, admin = (f"http://{_host_of(each)}" for each in (Listener.INGRESS, Listener.ADMIN))
        return Client(ingress, admin_url=admin, codec=codec, http=http)

    async def admin(self, method: str, path: str, body: Any = None) -> tuple[int, Any]:
        content = b"" if body is None else json.dumps(body).encode()
        response = await _exchange(self.client()._admin(), method, path, content)
        return response.status, msgspec.json.decode(response.body or b"null")

    async def disrupt(self) -> None:
        if self._dice.random() < 0.5:
            await self._crash_node()
            await self._boot()
        else:
            await self.stop()
            await self._boot()
            old = self._workers[-1]
            await self._start_worker(old.app.context.run(restarted, old.app), old.version)

    async def heal(self) -> None:
        """Does nothing, because a crashed node restarts immediately."""

    def stores(self) -> list[PartitionStore]:
        return [partition.processor.store for partition in self._node.node.partitions]

    async def stop(self) -> None:
        while self._draining:
            self._draining.pop().cancel()
        for worker in self._workers:
            worker.exit()
        _kill_steps()
        await self._crash_node()

    async def _crash_node(self) -> None:
        self._is_up = False
        self.sockets.reset(_NODE)
        await self._node.abandon()


def _kill_steps() -> None:
    """Cancels all steps and then their cleanup, which can't outlive a killed process either."""
    loop = asyncio.get_running_loop()
    for step in running_steps.unfinished:
        if step._task is not None and step._task.get_loop() is loop:
            interrupt = step._attempt and step._attempt._interrupt
            loop.call_later(0.001, interrupt or step._task.cancel)
    running_steps.end_all()


async def _exchange(client: Client, method: str, path: str, body: bytes) -> WholeResponse:
    headers = [(b"content-type", b"application/json")]
    response = await client._transport.exchange(client, method, path, headers, body, None)
    if not isinstance(response, WholeResponse):
        raise Unreachable(response.message)
    return response


def _host_of(listener: Listener) -> str:
    return f"{listener.name.lower()}.invalid"
