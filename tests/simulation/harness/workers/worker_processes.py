"""Both ends of a worker's connections: a process of the SDK, and a node's view of its workers.

Everything from the HTTP/2 codec upwards is the product's code. Only the upgrade request is
simulated, and each connection goes directly to its node.
"""

import asyncio
import random
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from math import inf
from typing import Any, cast
from urllib.parse import parse_qsl, urlsplit

from tests.simulation.harness.cluster.cluster_machine import ClusterLife
from tests.simulation.harness.environment.loop import OWNER, SimLoop
from tests.simulation.harness.environment.ports import SimClock, SimEntropy
from tests.simulation.harness.environment.sockets import Sockets
from tests.simulation.harness.environment.step_threads import StepThreads
from tests.simulation.harness.workers.worker_history import CONCURRENCY, History
from tests.simulation.harness.workers.worker_program import WORKER

from perdure import App
from perdure.core.limits import DELIVERY_MS_MAX, FENCE_FRESH_MS
from perdure.node.invoker.clients.service_clients import ServiceCaller
from perdure.node.registry.catalogue import Catalogue, locate
from perdure.node.workers.connections import ConnectedWorkers, WorkerInfo
from perdure.node.workers.workers import Workers
from perdure.sdk.serving.connecting import NODE_HEADER, NODES_HEADER, Connector, Program
from perdure.sdk.serving.endpoint import Endpoint
from perdure.sdk.serving.heartbeat_child import BLOCKED_S
from perdure.web.codec_selection import make_client_codec
from perdure.web.connection_pool import ClientLimits, HttpClient
from perdure.web.upgrade import Answer

_UPGRADE_TIMEOUT_S = 10.0
_SYN_RETRY_S = 1.0


class NodeSide:
    """What a node's process has for workers. Create it within that process."""

    def __init__(self, life: ClusterLife, catalogue: Catalogue, dice: random.Random) -> None:
        self.life = life
        self.name = life.machine.name
        self.nodes = [machine.name for machine in life.world.machines]
        limits = ClientLimits()
        if len(self.nodes) > 1:
            limits = ClientLimits(pause_ms_max=FENCE_FRESH_MS, delivery_ms_max=DELIVERY_MS_MAX)
        codec = partial(make_client_codec, "auto")
        self._client = HttpClient(codec, SimEntropy(dice), limits=limits, clock=life.clock)
        self._client.on_workers_changed = lambda origin, found: life.host.on_workers_changed(
            origin.host, found.count
        )
        [self.deployment] = catalogue.registry.deployments.values()
        self.caller = ServiceCaller(self._client, cast(Any, None), cast(Any, None))
        number = self.nodes.index(self.name) + 1
        self.workers = Workers(self._client, lambda: catalogue, life.clock, number)
        self._processes = ConnectedWorkers(self._client, list, self.workers.on_connected)
        self.workers.processes = self._processes

    def take(self, process: WorkerInfo, transport: asyncio.Transport) -> None:
        origin, _, _ = locate(self.deployment.uri, self.deployment.http_version)
        self.life.context.copy().run(self._processes.take, process, origin, transport, None)


class _Heartbeat:
    async def start(self, tasks: asyncio.TaskGroup) -> bool:
        return True


class SimWorker:
    """A worker's process. ``nodes`` returns the nodes that are up.

    Its host has the worker's own name, unless ``machine`` is set before it connects.
    """

    def __init__(
        self,
        name: str,
        loop: SimLoop,
        sockets: Sockets,
        nodes: Callable[[], dict[str, NodeSide]],
        history: History,
        dice: random.Random,
        make_app: Callable[[], App],
    ) -> None:
        self.name = self.machine = name
        self.threads = StepThreads()
        self.is_alive = True
        self.is_draining = self.is_frozen = False
        self._loop, self._sockets, self._nodes = loop, sockets, nodes
        self._history, self._dice = history, dice
        self._context = copy_context()
        self._context.run(self._start, make_app)
        self._send_heartbeat()

    def _start(self, make_app: Callable[[], App]) -> None:
        OWNER.set(self)
        WORKER.set((self.name, self._history))
        self.app = make_app()
        self.app.slots.total.size = CONCURRENCY
        self._endpoint = Endpoint(self.app, SimClock(self._loop))
        program = Program(name="sim", version="1")
        connector = Connector(self.app, self._endpoint, program, "http://sim", lambda *_: None)
        connector._id, connector.deployment = self.name, "announced"
        connector._route, connector._heartbeat = cast(Any, self), cast(Any, _Heartbeat())
        self._connecting = self._loop.create_task(connector.run())

    def _send_heartbeat(self) -> None:
        """Does the job of the heartbeat process, which keeps running if the worker is frozen."""
        if not self.is_alive:
            return
        for name, node in self._nodes().items() if self.is_frozen else ():
            if not self._is_unreachable(name):
                node._processes.on_heartbeat(node.deployment.id, self.name)
        self._loop.call_later(BLOCKED_S, self._send_heartbeat)

    def drain(self, grace_s: float, *, finishes_sticky: bool = False) -> None:
        """Shuts down as after SIGTERM, or a reload if ``grace_s`` is infinite, and then exits."""
        self.is_draining, self._endpoint.finishes_sticky = True, finishes_sticky
        self._history.shutdowns[self.name] = self._loop.time() + grace_s
        work = self._endpoint.aclose(grace_s, is_replaced=grace_s == inf)
        task = self._loop.create_task(work, context=self._context.copy())
        task.add_done_callback(self._on_drained)

    def _on_drained(self, task: "asyncio.Task[None]") -> None:
        task.result()
        self._history.note(f"{self.name} exits")
        if self._endpoint.finishes_sticky:
            self._history.on_finished_sticky(self.name)
        self.kill()

    def kill(self) -> None:
        self.is_alive = False
        self._loop.kill_owner(self)
        self._sockets.reset(self.name)
        self._history.on_worker_death(self.name)

    # --- In place of ``ServerRoute`` --------------------------------------------------------------

    is_local = False

    async def upgrade(self, target: str) -> Answer:
        details = dict(parse_qsl(urlsplit(target).query))
        name = details.get("node") or self._dice.choice([*self._nodes()] or [""])
        async with asyncio.timeout(_UPGRADE_TIMEOUT_S):
            await asyncio.sleep(self._sockets.latency())
            while self._is_unreachable(name):  # noqa: ASYNC110
                await asyncio.sleep(_SYN_RETRY_S)
        if (node := self._nodes().get(name)) is None:
            raise ConnectionRefusedError("the node is down")
        process = WorkerInfo(
            id=self.name,
            machine=self.machine,
            pid=1,
            deployment=node.deployment.id,
            caller="sim",
            since_ms=0,
            is_draining="draining" in details,
            has_heartbeat="heartbeat" in details,
        )
        ours, theirs = self._sockets.pair(self.name, node.name)
        node.take(process, theirs)
        headers = [(NODE_HEADER, node.name.encode()), (NODES_HEADER, " ".join(node.nodes).encode())]
        return Answer(101, headers, transport=ours)

    def _is_unreachable(self, name: str) -> bool:
        node = self._nodes().get(name)
        is_paused = node is not None and self._loop.is_stopped(node.life)
        return is_paused or not self._sockets.cut.isdisjoint((self.name, name))
