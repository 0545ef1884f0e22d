"""The cluster of deploy/compose.yaml in namespaces, with a program and with its data on disk."""

import asyncio
import os
import sys
from dataclasses import replace
from pathlib import Path

from tests.support.calls import request
from tests.support.polling import until
from tests.system.chaos.cluster_view import ADMIN, INGRESS, ClusterView, tail
from tests.system.namespaces.compose import Service, read_services
from tests.system.namespaces.machine import IMAGES, Container, Machine
from tests.system.process.driver import RunOptions

from bench.apps import soak_orders
from bench.footprint import read_footprint
from bench.processes import ROOT, BenchFailed
from bench.soak.heap import FOLDER_VARIABLE
from bench.soak.timeline import Timeline

METRICS = 5122
S3 = 8333
PARTITIONS = 6  # Three nodes share one machine.
_STOP_SECONDS = 120.0
_RESTORE_SECONDS = 900.0  # A million stored invocations take about three minutes.
_RESTORE_FROM = "PERDURE_CLUSTER__RESTORE_FROM"
# A set of a million invocations can take over a minute under load, and so can counting them.
_LARGE_TABLES = {"PERDURE_SNAPSHOTS__INTERVAL": "3m", "PERDURE_QUERY__TIMEOUT": "1h"}


class SoakCluster(ClusterView):
    """The nodes and their object store, as a target for the faults of the chaos tests."""

    def __init__(self, node_count: int, seed: int, timeline: Timeline) -> None:
        self.options = RunOptions(seed=seed, kills=0)
        self.timeline = timeline
        folder, names = timeline.folder, [f"node-{number + 1}" for number in range(node_count)]
        self.ledger = folder / "ledger"
        self.ledger.mkdir()
        self.heaps = folder / "heaps"
        self.heaps.mkdir()
        self.heaps.chmod(0o777)  # The nodes don't run as root.
        self.release = 0
        self._program = folder / "program" / "orders.py"
        self._program.parent.mkdir()
        compose = read_services(known_images=IMAGES)
        # The nodes can't write to the checkout, and would compile all modules at every start.
        self._bytecode = folder / "bytecode"
        self._bytecode.mkdir()
        os.chown(self._bytecode, compose[names[0]].user, -1)
        services = {name: self._with_program(compose[name], node_count > 1) for name in names}
        services["store"] = replace(compose["store"], ports=((S3, S3),))
        self.machine = Machine(folder, services, seed=seed, disk_bytes=None, publish=False)
        self.nodes = [self.machine.containers[name] for name in names]
        self.store = self.machine.containers["store"]
        self.removed = set[str]()
        self.victim = self.nodes[0]

    async def start(self, backup_url: str | None = None) -> None:
        """Starts every container. With ``backup_url``, the nodes first restore that backup."""
        self._write_program()
        if backup_url is not None:
            for node in self.nodes:
                node.environment |= {_RESTORE_FROM: backup_url, **_LARGE_TABLES}
        self.machine.start()
        await self.wait_serving()
        for node in self.nodes:
            node.environment.pop(_RESTORE_FROM, None)

    async def wait_serving(self) -> None:
        await self.wait_healed(_RESTORE_SECONDS)
        await self._wait_released()

    async def restart(self, node: Container) -> None:
        code = await asyncio.to_thread(node.stop, _STOP_SECONDS)
        self.timeline.expect(code == 0, f"{node.name} exited with {code} after SIGTERM")
        node.start()

    async def destroy_and_restore(self) -> None:
        """Kills every node, and starts it with an empty disk, as the manual describes."""
        pids = [pid for node in self.nodes for pid in node.processes()]
        for node in self.nodes:
            node.kill()
        # A process that is still exiting could write to its disk.
        await until(lambda: not read_footprint(pids).descriptors)
        for node in self.nodes:
            node.disk.wipe()
            destination = node.service.environment["PERDURE_SNAPSHOTS__DESTINATION"]
            node.environment[_RESTORE_FROM] = destination
            node.start()
        await self.wait_serving()

    async def deploy(self) -> None:
        """Edits the program, and reloads one node after another."""
        self.release += 1
        self._write_program()
        for node in self.nodes:
            command = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "perdure", "reload"),
                *("--admin-url", f"http://127.0.0.1:{node.ports[ADMIN]}"),
                cwd=self._program.parent,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.STDOUT,
            )
            output, _ = await command.communicate()
            if command.returncode:
                raise BenchFailed(f"reloading {node.name} failed: {output.decode()}")
        await self._wait_released()

    async def find_busiest(self) -> Container:
        """Directs the faults, which strike the busiest node, at ``victim`` instead."""
        return self.victim

    def check_alive(self) -> None:
        """Records containers that have exited on their own, and restarts them."""
        for container in (*self._present(), self.store):
            if container.process is not None and container.process.poll() is not None:
                code = container.wait_exit()
                self.timeline.fail("crash", f"{container.name} exited with {code}{tail(container)}")
                container.start()

    async def _wait_released(self) -> None:
        async def read_releases() -> set[bytes]:
            ports = [node.ports[INGRESS] for node in self.nodes]
            return {(await request(port, "POST", "/SoakOrders/release")).body for port in ports}

        await until(read_releases, lambda releases: releases == {b"%d" % self.release})

    def _write_program(self) -> None:
        source = Path(soak_orders.__file__).read_text()
        self._program.write_text(source.replace("RELEASE = 0", f"RELEASE = {self.release}"))

    def _with_program(self, node: Service, is_clustered: bool) -> Service:
        settings = {
            name: value
            for name, value in node.environment.items()
            if is_clustered or not name.startswith("PERDURE_CLUSTER__")
        }
        perdure = ("python", "-m", "bench.soak.server")
        return replace(
            node,
            command=(*perdure, "server", str(self._program), "--processes", "1"),
            ports=(*node.ports, (METRICS, METRICS)),
            environment={
                **settings,
                "PERDURE_SNAPSHOTS__INTERVAL": "1m",
                "PERDURE_WORKER__PARTITION_COUNT": str(PARTITIONS),
                FOLDER_VARIABLE: str(self.heaps),
                "SOAK_LEDGER": str(self.ledger),
                "PYTHONPATH": str(ROOT),
                "PYTHONPYCACHEPREFIX": str(self._bytecode),
            },
        )
