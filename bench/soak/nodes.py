"""The cluster of deploy/compose.yaml in namespaces, with a program and with its data on disk."""

import asyncio
import sys
from dataclasses import replace
from pathlib import Path

from tests.support.polling import until
from tests.system.chaos.cluster_view import ADMIN, INGRESS, ClusterView, tail
from tests.system.namespaces.compose import Service, read_services
from tests.system.namespaces.machine import IMAGES, Container, Machine
from tests.system.process.calls import request
from tests.system.process.driver import RunOptions

from bench.apps import soak_orders
from bench.processes import ROOT, BenchFailed
from bench.soak.timeline import Timeline

METRICS = 5122
S3 = 8333
_NODES = ("node-1", "node-2", "node-3")
# Longer than a client retries, but short enough for the tables to reach a steady state early.
_RETENTION = "3m"


class SoakCluster(ClusterView):
    """Three nodes and their object store, as a target for the faults of the chaos tests."""

    def __init__(self, folder: Path, seed: int, timeline: Timeline) -> None:
        self.options = RunOptions(seed=seed, kills=0)
        self.timeline = timeline
        self.ledger = folder / "ledger.txt"
        self.ledger.touch()
        self.ledger.chmod(0o666)  # The nodes don't run as root.
        self.release = 0
        self._program = folder / "program" / "orders.py"
        self._program.parent.mkdir()
        compose = read_services(known_images=IMAGES)
        services = {name: self._with_program(compose[name]) for name in _NODES}
        services["store"] = replace(compose["store"], ports=((S3, S3),))
        self.machine = Machine(folder, services, seed=seed, disk_bytes=None, publish=False)
        self.nodes = [self.machine.containers[name] for name in _NODES]
        self.store = self.machine.containers["store"]
        self.removed = set[str]()
        self.victim = self.nodes[0]

    async def start(self) -> None:
        self._write_program()
        self.machine.start()
        await self.wait_healed()
        await self._wait_released()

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
            return {(await request(port, "POST", "/Orders/release")).body for port in ports}

        await until(read_releases, lambda releases: releases == {b"%d" % self.release})

    def _write_program(self) -> None:
        source = Path(soak_orders.__file__).read_text()
        self._program.write_text(source.replace("RELEASE = 0", f"RELEASE = {self.release}"))

    def _with_program(self, node: Service) -> Service:
        return replace(
            node,
            command=("perdure", "server", str(self._program), "--processes", "1"),
            ports=(*node.ports, (METRICS, METRICS)),
            environment={
                **node.environment,
                "PERDURE_RETENTION__JOURNAL": _RETENTION,
                "PERDURE_RETENTION__IDEMPOTENCY": _RETENTION,
                "PERDURE_WORKER__PARTITION_COUNT": "6",  # Three nodes share one machine.
                "LEDGER": str(self.ledger),
                "PYTHONPATH": str(ROOT),
            },
        )
