"""A cluster of three machines with two engine processes each, under calls."""

import asyncio
import os
import re
import shutil
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from tests.support.calls import NoResponse, request
from tests.support.cluster import ClusterNode
from tests.support.polling import until
from tests.support.ports import free_ports
from tests.system.process.commands import perdure
from tests.system.process.connected_clients import Clients, check_results
from tests.system.process.processes import EXIT_CONFIGURATION

from perdure.core.limits import PORTS_PER_ENGINE_PROCESS

pytestmark = [
    pytest.mark.slow,
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux can share ports"),
]

_PROGRAM = Path(__file__).with_name("connected_program.py")
_DEADLINE_SECONDS = 180.0
# Enough connections to reach both processes behind a shared port.
_CONNECTIONS = 12


class Machine(ClusterNode):
    """One command with its engine processes and workers, at its own loopback address."""

    def __init__(self, folder: Path, number: int, base: int, members: str) -> None:
        settings = {
            "PERDURE_CLUSTER__BIND_ADDRESS": f"127.0.0.{number}:{base}",
            "LEDGER": str(folder / "ledger"),
        }
        super().__init__(folder, number, base, members, settings)
        self._command = [*self.command, str(_PROGRAM), "--processes", "1"]

    def start_with(self, processes: int) -> None:
        self.command = [*self._command, "--engine-processes", str(processes)]
        self.start()

    async def stop(self) -> None:
        assert await asyncio.to_thread(self.terminate) == 0, self.log_tail()

    def second_process(self) -> int:
        started = rf"worker\.started worker={self.node_name}-p2 process=(\d+)"
        return int(re.findall(started, self.log_path.read_text())[-1])

    async def wait_status(self, status: int, port: int, path: str) -> None:
        """Waits until every process behind a port responds with a status."""

        async def read() -> set[int]:
            self.check_alive()
            try:
                return {(await request(port, "GET", path)).status for _ in range(_CONNECTIONS)}
            except NoResponse:
                return set()

        await until(read, {status}.__eq__, details=self.log_tail, timeout=_DEADLINE_SECONDS)

    async def wait_ready(self) -> None:
        await self.wait_status(200, self.own_port, "/ready")
        await self.wait_status(200, self.ingress_port, "/ready")
        await self.wait_status(200, self.admin_port, "/health")

    async def wait_for(self, path: str, is_done: Callable[[Any], bool]) -> Any:
        async def read() -> Any:
            return (await request(self.admin_port, "GET", path)).json()

        return await until(read, is_done, timeout=_DEADLINE_SECONDS)

    async def run(self, *arguments: str) -> Any:
        code, output = await asyncio.to_thread(perdure, self, *arguments)
        assert code == 0, output
        return output

    async def refuse(self, *arguments: str) -> str:
        code, output = await asyncio.to_thread(perdure, self, *arguments)
        assert code == 1, output
        return str(output)


def test_machines_grow_fail_and_leave_as_a_whole(tmp_path: Path) -> None:
    bases = {number: free_ports(2 * PORTS_PER_ENGINE_PROCESS) for number in (1, 2, 3)}
    members = ", ".join(f"n{number}=127.0.0.{number}:{base}" for number, base in bases.items())
    machines = [Machine(tmp_path, number, base, members) for number, base in bases.items()]
    one, two, three = machines
    clients = Clients(machines)

    async def scenario() -> None:
        for machine, processes in zip(machines, (2, 2, 1), strict=True):
            machine.start_with(processes)
        for machine in machines:
            await machine.wait_ready()
        await clients.wait_known()
        async with clients.busy():
            await clients.progress()
            await _add_process(three)
            await _check_machine(one)
            await _kill_machine(two, one, clients)
            await _remove_machine(three, one)
            await clients.progress()
            await _remove_process(two, one)
            await clients.progress()

    try:
        asyncio.run(scenario())
    finally:
        for machine in machines:
            machine.close()
    check_results(tmp_path, clients)


async def _add_process(machine: Machine) -> None:
    before = await machine.run("nodes", "describe", machine.node_name)
    await machine.stop()
    machine.start_with(2)
    await machine.wait_ready()
    first, second = (await machine.run("nodes", "describe", machine.node_name))["nodes"]
    assert (first["id"], first["storage"]) == (before["id"], "read_write")
    assert (second["name"], second["host"], second["metadata"]) == ("n3-p2", "n3", "standby")


async def _check_machine(machine: Machine) -> None:
    """One scrape covers both processes, and so does the readiness of the first."""
    metrics = (await request(machine.own_port, "GET", "/metrics")).body.decode()
    assert set(re.findall(r'node_name="([^"]+)"', metrics)) == {"n1", "n1-p2"}
    assert "only the first" in await machine.refuse("cluster", "voters", "n1", "n1-p2", "n2")
    os.kill(machine.second_process(), signal.SIGKILL)
    await machine.wait_status(503, machine.own_port, "/ready")
    await machine.wait_ready()


async def _kill_machine(machine: Machine, other: Machine, clients: Clients) -> None:
    await other.wait_for("/perdure/cluster", _is_spread)
    await other.wait_for("/perdure/logs", _are_logs_spread)
    machine.kill()
    await other.wait_for(
        "/perdure/hosts/n2", lambda host: {node["state"] for node in host["nodes"]} == {"dead"}
    )
    for _ in range(3):  # A client whose partition is stuck would hold up the end of the test.
        await clients.progress()
    await other.wait_for("/perdure/partitions", _has_leaders)
    machine.start_with(2)
    await machine.wait_ready()


async def _remove_machine(machine: Machine, other: Machine) -> None:
    await other.wait_for("/perdure/nodes", _are_alive)
    drained = await other.run("nodes", "drain", "n3")
    assert "active" not in {node["worker"] for node in drained["nodes"]}
    assert "add a machine first" in await other.refuse("nodes", "drain", "n2")
    await other.run("nodes", "remove", "n3", "--drain", "--yes")
    assert await asyncio.to_thread(machine.wait_exit) == 0, machine.log_tail()


async def _remove_process(machine: Machine, other: Machine) -> None:
    await machine.stop()
    machine.start_with(1)
    assert await asyncio.to_thread(machine.wait_exit) == EXIT_CONFIGURATION
    assert "perdure nodes remove n2-p2 --drain" in machine.log_tail()
    machine.start_with(2)
    await machine.wait_ready()
    removal = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "perdure", "nodes", "remove", "n2-p2", "--drain", "--yes"),
        *("--admin-url", f"http://127.0.0.1:{other.admin_port}"),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    try:
        assert removal.stdout is not None
        async with asyncio.timeout(_DEADLINE_SECONDS):
            await removal.stdout.readuntil(b"fewer --engine-processes")
        assert "still running" in await other.refuse("nodes", "remove", "n2-p2", "--yes")
        await machine.stop()
        machine.start_with(1)
        output, _ = await asyncio.wait_for(removal.communicate(), _DEADLINE_SECONDS)
        assert removal.returncode == 0, output
    finally:
        if removal.returncode is None:
            removal.kill()
    shutil.rmtree(machine.base_dir / "n2-p2")
    await machine.wait_ready()


def _are_alive(document: Any) -> bool:
    return all(node["state"] == "alive" for node in document["nodes"])


def _has_leaders(document: Any) -> bool:
    return all(
        row["leader"] and not row["leader"].startswith("n2") for row in document["partitions"]
    )


def _is_spread(cluster: Any) -> bool:
    """True if all nodes are up, and every partition has a replica on each machine."""
    return _are_alive(cluster) and all(
        sorted(replica["node"][:2] for replica in row["replicas"]) == ["n1", "n2", "n3"]
        for row in cluster["partitions"]
    )


def _are_logs_spread(document: Any) -> bool:
    return all(
        sorted(name[:2] for name in log["nodeset"]) == ["n1", "n2", "n3"]
        for log in document["logs"]
    )
