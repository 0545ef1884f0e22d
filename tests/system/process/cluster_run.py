"""A crash run against a cluster.

Requests go to the nodes in turn, whether they are up or not. If a node is down, the client uses the
next one, as with a load balancer.
"""

import time
from itertools import count
from pathlib import Path
from urllib.parse import quote

from tests.support.child_process import wait_listening
from tests.support.cluster import Cluster
from tests.system.process.driver import CrashRun, RunOptions
from tests.system.process.programs import CELL


class ClusterRun(CrashRun):
    """Runs random programs against all nodes in turn, and measures the longest waits."""

    def __init__(self, folder: Path, options: RunOptions, cluster: Cluster) -> None:
        super().__init__(folder, options, cluster.nodes[0])
        self.cluster = cluster
        self.pauses: dict[str, float] = {}
        self._request_numbers = count()
        self._waits: list[tuple[float, float]] = []

    @property
    def ingress_port(self) -> int:
        """The port of another node for each request."""
        nodes = self.cluster.nodes
        return nodes[next(self._request_numbers) % len(nodes)].ingress_port

    def check_alive(self) -> None:
        """Fails if any of the nodes ended by itself."""
        for node in self.cluster.nodes:
            node.check_alive()

    async def start(self) -> None:
        """Starts all nodes, registers the service at the last one, and waits until the others
        know it."""
        self.service.start()
        await wait_listening(self.service, self.service.port)
        self.cluster.start()
        await self.cluster.wait_healthy()
        await self.cluster.nodes[-1].register(self.service.port)
        for node in self.cluster.nodes:
            await node.wait_for_service(CELL)

    def close(self) -> None:
        self.cluster.close()
        super().close()

    async def read_repeatedly(self, key: str) -> None:
        """Reads a cell repeatedly and records each waiting time."""
        while not self.is_stopping.is_set():
            began = time.monotonic()
            response = await self.get(f"/{CELL}/{quote(key, safe='')}/read")
            self.expect(response.status == 200, f"reading {key} gave {response}")
            self._waits.append((began, time.monotonic()))
            await self.wait_briefly()

    def record_pause(self, what: str, since: float) -> None:
        """Records the longest wait among the responses that arrived after ``since``."""
        waits = (ended - began for began, ended in self._waits if ended > since)
        self.pauses[what] = round(max(waits, default=0.0), 2)
