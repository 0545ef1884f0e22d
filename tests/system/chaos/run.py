"""One chaos run: the cluster of deploy/compose.yaml in namespaces, under load, with one kind of
fault.

The clients and their checks come from the crash tests (``tests/system/process/driver.py``).
Others use numbers, streams and invocations, and their history must be linearizable. Requests go
through a load balancer to the published ports of the nodes, from outside their network.

The nodes call the services at an address, or the process with the services connects to the nodes.
A run with zones has one node per letter of its layout, such as ``abcabc``.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import count
from pathlib import Path

from tests.support.calls import NoResponse, Response, post_json, request
from tests.support.polling import until
from tests.support.server_process import ServerProcess
from tests.system.chaos.balancer import Balancer, Send
from tests.system.chaos.cluster_view import ADMIN, INGRESS, ClusterView, tail
from tests.system.chaos.history import History
from tests.system.chaos.invocations import InvocationClients
from tests.system.chaos.numbers import NumberClients
from tests.system.chaos.streams import StreamClients
from tests.system.namespaces.compose import Mount, Service, read_services
from tests.system.namespaces.links import between_zones
from tests.system.namespaces.machine import IMAGES, Container, Machine
from tests.system.process.driver import CrashRun, RunOptions
from tests.system.process.programs import CELL, Json
from tools.repository import ROOT

SERVICE = "programs"
_NODES = "nodes"  # a name for the addresses of all nodes
_SERVICE_PORT = 9080
_FABRIC_PORT = 5123
_LEDGER = "/ledger"
_NUMBER_CLIENTS = 6
_STREAM_CLIENTS = 4
_INVOCATION_CLIENTS = 4
_ANSWER_SECONDS = 12.0
_FORMED_SECONDS = 300.0
_DISK_BYTES = 1 << 30
_ZONE_LATENCY_SECONDS = 0.02  # one way


class ChaosRun(CrashRun, ClusterView):
    """The state of a run."""

    def __init__(
        self, folder: Path, options: RunOptions, *, is_connected: bool, layout: str = ""
    ) -> None:
        super().__init__(folder, options, ServerProcess(folder / "unused"))
        services = read_services(known_images=IMAGES)
        self.zones = {f"node-{number}": zone for number, zone in enumerate(layout, 1)}
        services |= {
            name: _in_zone(services["node-1"], name, zone) for name, zone in self.zones.items()
        }
        services[SERVICE] = _programs(self.service.ledger_path, is_connected)
        for name, service in services.items():
            if service.is_built:
                settings = {**service.environment, "PERDURE_STREAMS__CREATE": "true"}
                services[name] = replace(service, environment=settings)
        self.machine = Machine(
            folder, services, seed=options.seed, disk_bytes=_DISK_BYTES, publish=False
        )
        self.machine.network.set_latency(between_zones(self.zones), _ZONE_LATENCY_SECONDS)
        self.nodes = [item for item in self.machine.containers.values() if item.service.is_built]
        with (folder / "hosts").open("a") as hosts:
            hosts.writelines(f"{node.address} {_NODES}\n" for node in self.nodes)
        self.is_connected = is_connected
        self.removed: set[str] = set()
        self.admin_ports = {node.ports[INGRESS]: node.ports[ADMIN] for node in self.nodes}
        self.balancer = Balancer(list(self.admin_ports))
        self.history = History()
        self.folder = folder
        self.compared = 0  # log segments that were compared
        self._turns = count()

    # --- What the crash run asks for ------------------------------------------------------------

    async def post(self, path: str, document: Json, key: str | None = None) -> Response:
        headers = {"idempotency-key": key} if key is not None else {}
        return await self.send_until_done(lambda port: post_json(port, path, document, headers))

    async def get(self, path: str) -> Response:
        return await self.send_until_done(lambda port: request(port, "GET", path))

    def check_alive(self) -> None:
        for node in self.nodes:
            process = node.process
            if node.name not in self.removed and process is not None:
                self.expect(process.poll() is None, f"{node.name} ended by itself: {tail(node)}")

    async def start(self) -> None:
        """Starts the cluster and the services, and waits until all nodes know them."""
        later = {SERVICE} if self.is_connected else set[str]()
        self.machine.start(*(name for name in self.machine.containers if name not in later))
        await self.wait_healed(_FORMED_SECONDS)
        if self.is_connected:
            made = await self._post("/perdure/keys", {"name": SERVICE, "role": "service"})
            programs = self.machine.containers[SERVICE]
            programs.environment["PERDURE_AUTH_TOKEN"] = made.json()["key"]
            programs.start()
        else:
            await self._post("/deployments", {"uri": f"http://{SERVICE}:{_SERVICE_PORT}"})
        async with asyncio.timeout(_FORMED_SECONDS):
            for node in self.nodes:
                port = node.ports[ADMIN]
                while (await request(port, "GET", f"/services/{CELL}")).status != 200:
                    await self.wait_briefly()

    async def _post(self, path: str, document: dict[str, str]) -> Response:
        response = await self.request_until_done(
            lambda: post_json(self.admin_port(), path, document)
        )
        assert response.status in (200, 201), response
        return response

    def close(self) -> None:
        self.balancer.close()
        self.machine.close()
        super().close()

    async def request_until_done(self, attempt: Callable[[], Awaitable[Response]]) -> Response:
        """Repeats an operator's request, which bypasses the load balancer and has a timeout."""
        return await super().request_until_done(lambda: self.limited(attempt))

    async def send_until_done(self, send: Send) -> Response:
        """Repeats a client's request through the load balancer until its response is final."""
        return await super().request_until_done(lambda: self.balancer.send(send))

    async def limited(
        self, attempt: Callable[[], Awaitable[Response]], seconds: float = _ANSWER_SECONDS
    ) -> Response:
        """Runs an attempt with a timeout.

        Raises:
            NoResponse: the outcome is unknown.
        """
        try:
            async with asyncio.timeout(seconds):
                return await attempt()
        except TimeoutError as error:
            raise NoResponse("no answer for long") from error

    def admin_port(self) -> int:
        return self.nodes[next(self._turns) % len(self.nodes)].ports[ADMIN]

    def others_admin(self, node: Container) -> Callable[[str, str], Awaitable[Response]]:
        """Returns a function that sends requests to the admin API of another node than this one."""
        port = self.others_admin_port(node)
        return lambda method, path: request(port, method, path)

    # --- Load and verdict -------------------------------------------------------------------------

    async def load(self, fault: Callable[["ChaosRun"], Awaitable[None]]) -> None:
        """Runs clients and a fault, until all requests are done."""
        done = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            group.create_task(self.balancer.check_readiness(done))
            group.create_task(self.resolve_awakeables(done))
            clients = [group.create_task(self.client(n)) for n in range(self.options.clients)]
            for kind, client_count in (
                (NumberClients(self), _NUMBER_CLIENTS),
                (StreamClients(self), _STREAM_CLIENTS),
                (InvocationClients(self), _INVOCATION_CLIENTS),
            ):
                clients += [group.create_task(kind.client(n)) for n in range(client_count)]
            await fault(self)
            self.machine.network.heal()
            await self.wait_healed()
            await until(
                lambda: all(node.ports[INGRESS] in self.balancer.ready for node in self._present()),
                what="every node is ready again",
                timeout=_FORMED_SECONDS,
            )
            self.is_stopping.set()
            async with asyncio.timeout(self.options.finish_seconds):
                await asyncio.gather(*clients)
            await self.wait_quiet()
            done.set()

    async def verify(self) -> None:
        """Compares all observations with the models."""
        cells = await self.read_cells()
        self.check(cells)
        await self.attach_all()
        await self.resend_all()
        self.expect(await self.read_cells() == cells, "requests that came again had an effect")
        self.violations += await asyncio.to_thread(self.history.check, self.folder)
        self.compared = await self.compare_replicas(self.expect)
        self.check_alive()
        for node in self._present():
            await self._stop(node)

    async def _stop(self, node: Container) -> None:
        code = await asyncio.to_thread(node.stop)
        self.expect(code == 0, f"{node.name} ended with {code} after SIGTERM: {tail(node)}")


def _in_zone(first: Service, name: str, zone: str) -> Service:
    """Returns a node like the compose file's first. The first three nodes create the cluster."""
    environment = {
        **first.environment,
        "PERDURE_NODE_NAME": name,
        "PERDURE_INGRESS__ADVERTISED_ADDRESS": f"http://{name}:{INGRESS}",
        "PERDURE_CLUSTER__ADVERTISED_ADDRESS": f"{name}:{_FABRIC_PORT}",
        "PERDURE_CLUSTER__ZONE": zone,
        "PERDURE_WORKER__TRIM_DELAY": "10s",
    }
    mounts = tuple(replace(item, source=name) if item.is_volume else item for item in first.mounts)
    return replace(first, name=name, environment=environment, mounts=mounts)


def _programs(ledger: Path, is_connected: bool) -> Service:
    """Returns the container of the services under test, which the compose file doesn't have."""
    command = [
        "-m",
        "tests.system.chaos.service",
        "--port",
        str(_SERVICE_PORT),
        "--ledger",
        _LEDGER,
    ]
    if is_connected:
        program = "tests/system/chaos/connected_service.py"
        command = ["-m", "perdure", "run", program, "--connect", f"http://{_NODES}:{INGRESS}"]
    return Service(
        name=SERVICE,
        image="python",
        is_built=False,
        command=(sys.executable, *command),
        environment={"LEDGER": _LEDGER, "no_proxy": "*"},
        folder=str(ROOT),
        mounts=(Mount(str(ledger), _LEDGER),),
    )
