"""Three perdure servers that form a cluster, and a crash run against them.

Requests go to the nodes in turn, whether they are up or not. If a node is down, the client uses the
next one, as with a load balancer.
"""

import signal
import sys
import time
from collections.abc import Mapping
from itertools import chain, count
from pathlib import Path
from urllib.parse import quote

from tests.support.child_process import ManagedProcess, wait_listening
from tests.support.polling import DEADLINE_SECONDS, until
from tests.support.ports import free_ports
from tests.support.server_process import ServerProcess
from tests.system.process.calls import request
from tests.system.process.driver import CrashRun, RunOptions
from tests.system.process.processes import led_partitions
from tests.system.process.programs import CELL

NODES = 3
PARTITIONS = 8
_PORTS_EACH = 5


class ClusterNode(ServerProcess):
    """One server. Its cluster port is ``base``; its metadata member uses the next port."""

    def __init__(
        self, folder: Path, number: int, base: int, members: str, settings: Mapping[str, str]
    ) -> None:
        super().__init__(folder / f"node-{number}")
        self.node_name = f"n{number}"
        self.address = f"127.0.0.1:{base}"
        self.ingress_port, self.admin_port, self.own_port = base + 2, base + 3, base + 4
        ManagedProcess.__init__(
            self,
            self.node_name,
            [sys.executable, "-m", "perdure", "server", "--base-dir", str(self.base_dir)],
            folder / f"node-{number}.log",
            {
                "PERDURE_NODE_NAME": self.node_name,
                "PERDURE_CLUSTER__MEMBERS": members,
                "PERDURE_CLUSTER__BIND_ADDRESS": self.address,
                "PERDURE_INGRESS__BIND_ADDRESS": f"127.0.0.1:{self.ingress_port}",
                "PERDURE_ADMIN__BIND_ADDRESS": f"127.0.0.1:{self.admin_port}",
                "PERDURE_BIND_ADDRESS": f"127.0.0.1:{self.own_port}",
                "PERDURE_WORKER__PARTITION_COUNT": str(PARTITIONS),
                "PERDURE_LOG_FORMAT": "compact",
                **settings,
            },
        )

    @property
    def data(self) -> Path:
        return self.base_dir / self.node_name

    async def led(self) -> set[int]:
        """Returns the partitions that the node leads; none if it doesn't respond."""
        return await led_partitions(self.own_port)

    async def wait_logged(self, text: str, timeout_seconds: float = DEADLINE_SECONDS) -> None:
        """Waits until the node's log contains a text."""
        await until(
            lambda: text in self.log_path.read_text(),
            what=f"{text} in the log",
            details=self.log_tail,
            timeout=timeout_seconds,
        )

    def metadata_process(self) -> int | None:
        """Returns the process id of the node's metadata member; None if there is none."""
        process = self.check_alive()
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        return int(children[0]) if children else None

    def signal(self, number: signal.Signals) -> None:
        self.check_alive().send_signal(number)


class ClusterServers:
    """The three servers of the cluster."""

    partition_count = PARTITIONS

    def __init__(self, folder: Path, settings: Mapping[str, str] | None = None) -> None:
        base = free_ports(NODES * _PORTS_EACH)
        numbers = range(1, NODES + 1)
        bases = {number: base + (number - 1) * _PORTS_EACH for number in numbers}
        members = ", ".join(f"n{number}=127.0.0.1:{bases[number]}" for number in numbers)
        self.nodes = [
            ClusterNode(folder, number, bases[number], members, settings or {})
            for number in numbers
        ]

    def start(self) -> None:
        for node in self.nodes:
            node.start()

    async def wait_healthy(self, timeout_seconds: float = DEADLINE_SECONDS) -> float:
        """Waits until all nodes are up, each partition has a leader, and any node may be lost.
        Returns the seconds it took."""
        started = time.monotonic()
        for node in self.nodes:
            await node.wait_healthy(timeout_seconds)
        await self.wait_led(self.nodes, timeout_seconds)
        await self._wait_replicated(timeout_seconds)
        return time.monotonic() - started

    async def wait_led(
        self, nodes: list[ClusterNode], timeout_seconds: float = DEADLINE_SECONDS
    ) -> dict[str, int]:
        """Waits until these nodes lead all partitions. Returns how many each node leads."""

        async def read() -> dict[str, set[int]]:
            return {node.node_name: await node.led() for node in nodes}

        led = await until(
            read,
            lambda led: sorted(chain(*led.values())) == list(range(self.partition_count)),
            details=lambda: "".join(node.log_tail(15) for node in nodes),
            timeout=timeout_seconds,
        )
        return {name: len(partitions) for name, partitions in led.items()}

    async def wait_balanced(self) -> None:
        """Waits until the leaders are spread evenly, after which they stay where they are."""
        await until(
            lambda: self.wait_led(self.nodes),
            lambda led: max(led.values()) - min(led.values()) <= 1,
        )

    async def _wait_replicated(self, timeout_seconds: float) -> None:
        """Waits until every node sees every log on all nodes.

        Segments that were opened while a node was down lack its copies, and need both other nodes.
        """

        async def widths() -> list[int]:
            responses = [
                await request(node.admin_port, "GET", "/perdure/logs") for node in self.nodes
            ]
            return [
                len(log["nodeset"]) for response in responses for log in response.json()["logs"]
            ]

        await until(
            widths,
            lambda found: found == [len(self.nodes)] * self.partition_count * len(self.nodes),
            timeout=timeout_seconds,
        )

    async def wait_alive(self, timeout_seconds: float = DEADLINE_SECONDS) -> None:
        """Waits until every node considers all nodes alive."""

        async def states() -> list[str]:
            responses = [
                await request(node.admin_port, "GET", "/perdure/nodes") for node in self.nodes
            ]
            return [row["state"] for response in responses for row in response.json()["nodes"]]

        await until(
            states, lambda found: found == ["alive"] * len(self.nodes) ** 2, timeout=timeout_seconds
        )

    async def find_busiest(self) -> ClusterNode:
        """Returns the node that leads most partitions, when any node may be lost."""
        await self.wait_healthy()
        led = await self.wait_led(self.nodes)
        return max(self.nodes, key=lambda node: led[node.node_name])

    def close(self) -> None:
        for node in self.nodes:
            node.close()


class ClusterRun(CrashRun):
    """Runs random programs against all nodes in turn, and measures the longest waits."""

    def __init__(self, folder: Path, options: RunOptions, cluster: ClusterServers) -> None:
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
