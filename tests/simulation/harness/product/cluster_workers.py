"""Workers that register an ``App`` with the simulated cluster, and connect to all of its nodes.

Registration, authentication and the upgrade request are the product's own, over simulated TCP.
Each connection goes directly to its node, so relays between nodes aren't covered.
"""

import asyncio
import random
from collections.abc import Coroutine, Iterable, Sequence
from contextlib import suppress
from math import inf
from typing import Any, cast
from urllib.parse import parse_qsl, urlsplit

from tests.simulation.harness.environment.loop import OWNER, _close
from tests.simulation.harness.environment.ports import SimClock
from tests.simulation.harness.environment.sockets import Sockets
from tests.simulation.harness.environment.step_threads import StepThreads
from tests.simulation.harness.product.backend import HOST
from tests.simulation.harness.product.cluster_loop import ProductLoop
from tests.simulation.harness.product.cluster_nodes import ProductMachine
from tests.simulation.harness.product.manifests import restarted

from perdure import App
from perdure.sdk.serving.connecting import Connector, Program
from perdure.sdk.serving.endpoint import Endpoint
from perdure.sdk.steps.current_step import running_step
from perdure.web.codec_interface import Headers
from perdure.web.upgrade import Answer, SingleRequest

_HOST = "cluster.invalid"
_SYN_RETRY_S = 1.0


class WorkerProcess:
    """A worker's process. ``reports`` has the lines that it has logged."""

    def __init__(
        self, name: str, machines: Sequence[ProductMachine], sockets: Sockets, dice: random.Random
    ) -> None:
        self.name = name
        self.threads = StepThreads()
        self.reports: list[str] = []
        self._loop = cast(ProductLoop, asyncio.get_running_loop())
        self._machines, self._sockets, self._dice = machines, sockets, dice

    def start(self, app: App, version: str, new_name: str) -> None:
        self._context = app.context.copy()
        program = Program(name=new_name or "sim", version=version, replaces=bool(new_name))
        self._context.run(self._serve, app, program)

    def _serve(self, app: App, program: Program) -> None:
        OWNER.set(self)
        # ``App.copy`` would keep the original's context, and its handlers would outlive a kill.
        own_app = self.app = restarted(app)
        self._endpoint = Endpoint(own_app, SimClock(self._loop))
        connector = _Connector(own_app, self._endpoint, program, f"http://{_HOST}", self._report)
        connector._id, connector._details = self.name, f"machine={HOST.get(self.name)}&pid=1"
        connector._heartbeat = cast(Any, _NoHeartbeat())
        self._connecting = self._loop.create_task(connector.run())

    def _report(self, level: int, line: str) -> None:
        self.reports.append(line)

    def is_connected(self) -> bool:
        """Returns whether every running node can send attempts to this worker."""
        lives = [each.life for each in self._machines if each.life is not None and each.is_up]
        # The first access starts a task, which must die with the node.
        programs = (life.context.copy().run(getattr, life.node, "programs") for life in lives)
        return all(each.processes.has_capacity(self.name) for each in programs)

    def drain(self) -> None:
        """Lets the running steps finish, and then exits."""
        closing = self._loop.create_task(self._endpoint.aclose(inf), context=self._context.copy())
        closing.add_done_callback(self._on_drained)

    def _on_drained(self, closing: "asyncio.Task[None]") -> None:
        closing.result()
        self.kill()

    def kill(self) -> None:
        """Ends the process. Its steps are unwound, so that they can record their interruption."""
        if self in self._loop._dead:
            return
        self._loop.kill_owner(self)
        self._sockets.reset(self.name)
        for task, context in self._loop.task_contexts.items():
            is_step = context.get(OWNER) is self and context.get(running_step) is not None
            if is_step and not task.done():
                work = task.get_coro()
                self._loop.call_soon(context.run, _unwind, work, context=self._sockets.context)

    async def connect(self, node_id: str | None) -> asyncio.Transport:
        """Opens a connection to the ingress of the given node, or of any node."""
        machine = self._machines[int(node_id) - 1] if node_id else self._dice.choice(self._machines)
        await asyncio.sleep(self._sockets.latency())
        while not self._sockets.cut.isdisjoint((self.name, machine.name)):  # noqa: ASYNC110
            await asyncio.sleep(_SYN_RETRY_S)
        life = machine.life
        if life is None or not life.is_up:
            raise ConnectionRefusedError(f"{machine.name} is down")
        ours, theirs = self._sockets.pair(self.name, machine.name)
        life.context.copy().run(life.listeners.worker_server.serve, theirs, b"")
        return ours


async def send_alone(
    url: str, method: str, target: str, headers: Headers, body: bytes = b""
) -> Answer:
    """Replaces ``web.upgrade.send_alone`` for the worker that calls it."""
    node_id = dict(parse_qsl(urlsplit(target).query)).get("node")
    transport = await cast(WorkerProcess, OWNER.get()).connect(node_id)
    return await SingleRequest(method, _HOST, target, headers, body).send(transport)


def _unwind(work: Coroutine[Any, Any, Any]) -> None:
    """Cancels a coroutine, and closes it instead of letting it wait for anything else."""
    with suppress(Exception, asyncio.CancelledError):
        work.throw(asyncio.CancelledError())
    _close(work)


class _NoHeartbeat:
    """Heartbeats need a process of their own. ``simulated_workers`` models them."""

    async def start(self, tasks: asyncio.TaskGroup) -> bool:
        return False


class _Connector(Connector):
    def _set_nodes(self, nodes: Iterable[str]) -> None:
        """Changes one node at a time, because the order of a set of strings varies between runs."""
        wanted = sorted(nodes)
        for node in wanted:
            super()._set_nodes([*self._wanted, node])
        for node in [each for each in self._wanted if each not in wanted]:
            super()._set_nodes([each for each in self._wanted if each != node])
