"""What every scenario needs: disks, nodes, the service and its clients, and a count of the cuts."""

import random
from collections import Counter
from pathlib import Path

from tests.support.child_process import ROOT, ChildProcess, ProcessFailed, wait_listening
from tests.support.polling import until
from tests.support.ports import free_port
from tests.system.power.acknowledgements import Violation
from tests.system.power.clients import Clients
from tests.system.power.discovery import start_discovery
from tests.system.power.disks import Rack
from tests.system.power.drive import Tear
from tests.system.power.nodes import Node, create_nodes, send
from tests.system.process.ledger import LedgerReader
from tests.system.process.previous_release import CURRENT


class PowerRun:
    """One scenario on one kind of file system. A process can have only one."""

    def __init__(self, folder: Path, file_system: str, seed: int) -> None:
        self.folder = folder
        self.file_system = file_system
        self.dice = random.Random(seed)
        self.counts: Counter[str] = Counter()
        self.rack = Rack(folder)
        self.nodes: list[Node] = []
        self._ledger = LedgerReader(folder / "ledger")
        self._discovery = start_discovery()
        self.clients = Clients(self._ledger, self._discovery.server_port, random.Random(seed))
        self._service_port = free_port()
        address = ("--host", "127.0.0.1", "--port", str(self._service_port))
        self._service = ChildProcess(
            [*CURRENT, "run", str(Path(__file__).with_name("service.py")), *address],
            {"POWER_LEDGER": str(folder / "ledger")},
            folder / "service.log",
            ROOT,
        )

    def create_node(self) -> Node:
        return self.create_nodes(1)[0]

    def create_nodes(self, count: int) -> list[Node]:
        self._service.start()
        self.nodes = create_nodes(self.rack, self.file_system, count)
        return self.nodes

    async def start(self, *nodes: Node) -> None:
        """Starts the nodes that aren't running, registers the service, and waits for them all."""
        for node in nodes:
            if node.process is None:
                node.start()
        await wait_listening(self._service, self._service_port)
        await nodes[0].wait_healthy()
        document = {"uri": f"http://127.0.0.1:{self._service_port}"}
        response = await nodes[0].insist(nodes[0].admin_port, "/deployments", document)
        assert response.status in (200, 201), response
        for node in nodes:
            await self.wait_serving(node)

    async def wait_started(self, node: Node) -> None:
        """Waits until a node is ready, or loses power. Fails if it exits for another reason."""
        await _wait_responding(node, node.admin_port, "/health")

    async def wait_serving(self, node: Node) -> None:
        """Like ``wait_started``, but the node must also complete a call."""
        await _wait_responding(node, node.ingress_port, "/Book/none/get")

    async def wait_cut(self, node: Node) -> None:
        """Waits for the planned cut, so that a scenario fails if it misses its target."""
        await until(lambda: _has_lost_power(node), what="the planned cut", details=node.log_tail)

    def power_cycle(self, *nodes: Node) -> None:
        """Cuts the power of the nodes if it is still on, and mounts what is left of their disks."""
        self.rack.cut(node.disk for node in nodes)
        tear = self.dice.choice(list(Tear))
        unflushed_bytes = 0
        for node in nodes:
            node.close()
            unflushed_bytes += node.disk.power_cycle(tear, self.dice)
        self.counts["cuts of a node" if len(self.nodes) == 1 else "cuts of a cluster"] += 1
        self.counts["cuts with unflushed writes"] += unflushed_bytes > 0
        names = ", ".join(node.name for node in nodes)
        print(f"cut {names}: {unflushed_bytes} unflushed bytes, tear: {tear}", flush=True)

    async def recover(self, *nodes: Node, is_complete: bool = False) -> None:
        """Starts the nodes, which must need no help, and checks what they have acknowledged."""
        await self.clients.stop()
        for node in nodes:
            node.start()
        try:
            for node in nodes:
                await self.wait_serving(node)
        except ProcessFailed as error:
            raise Violation(f"a node doesn't start after the cut: {error}") from None
        await self.clients.check(nodes[0], is_complete=is_complete)

    async def finish(self, node: Node) -> None:
        """Checks the whole history once more, and the audit log."""
        await self.clients.check(node, is_complete=True)
        await node.run_command("audit", "verify", *node.admin_flags)

    def spread(self, flushes: int, cuts: int) -> list[int]:
        """Returns one random flush number from each of ``cuts`` equal parts of ``flushes``."""
        return [1 + int((part + self.dice.random()) * flushes / cuts) for part in range(cuts)]

    def close(self) -> None:
        self._service.close()
        self.rack.close()
        for node in self.nodes:
            node.close()
        self._discovery.server_close()
        self._ledger.close()


async def _wait_responding(node: Node, port: int, path: str) -> None:
    async def is_settled() -> bool:
        if _has_lost_power(node):
            return True
        response = await send(port, path)
        return response is not None and response.status == 200

    await until(is_settled, what=f"{node.name} responds to {path}", details=node.log_tail)


def _has_lost_power(node: Node) -> bool:
    is_running = node.is_running  # Read first, because a cut may come at any moment.
    if node.disk.is_cut:
        return True
    if not is_running:
        node.check_alive()
    return False
