"""Server processes that form a cluster on loopback."""

import signal
import time
from collections.abc import Mapping, Sequence
from itertools import chain
from pathlib import Path

from tests.support.calls import NoResponse, request
from tests.support.polling import DEADLINE_SECONDS, until
from tests.support.ports import free_ports
from tests.support.server_process import ServerProcess

PARTITIONS = 8
_VOTERS = 3
_PORTS_EACH = 5


class ClusterNode(ServerProcess):
    """One server. Its cluster port is ``base``; its metadata member uses the next port."""

    def __init__(
        self, folder: Path, number: int, base: int, members: str, settings: Mapping[str, str]
    ) -> None:
        self.address = f"127.0.0.1:{base}"
        super().__init__(
            folder / f"node-{number}",
            node_name=f"n{number}",
            ports=(base + 2, base + 3, base + 4),
            settings={
                "PERDURE_CLUSTER__MEMBERS": members,
                "PERDURE_CLUSTER__BIND_ADDRESS": self.address,
                "PERDURE_WORKER__PARTITION_COUNT": str(PARTITIONS),
                "PERDURE_LOG_FORMAT": "compact",
                **settings,
            },
        )
        self.name, self.log_path = self.node_name, folder / f"node-{number}.log"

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


class Cluster:
    """The nodes n1, n2 and so on, of which the first three are the metadata voters.

    ``start`` and the waits concern ``nodes``, which a test may change. ``all_nodes`` also has the
    ``spare_count`` nodes that the test starts itself. Every node gets ``settings`` and ``flags``.
    """

    def __init__(
        self,
        folder: Path,
        settings: Mapping[str, str] | None = None,
        *,
        flags: Sequence[str] = (),
        node_count: int = 3,
        spare_count: int = 0,
        partition_count: int = PARTITIONS,
    ) -> None:
        total = node_count + spare_count
        first = free_ports(total * _PORTS_EACH)
        bases = [(index + 1, first + index * _PORTS_EACH) for index in range(total)]
        members = ", ".join(f"n{number}=127.0.0.1:{base}" for number, base in bases[:_VOTERS])
        settings = {"PERDURE_WORKER__PARTITION_COUNT": str(partition_count), **(settings or {})}
        self.partition_count = partition_count
        self.all_nodes = [ClusterNode(folder, n, base, members, settings) for n, base in bases]
        self.nodes = self.all_nodes[:node_count]
        for node in self.all_nodes:
            node.command = [*node.command, *flags]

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
        for node in (*self.all_nodes, *self.nodes):
            node.close()


async def led_partitions(port: int) -> set[int]:
    """Returns the partitions that a node leads, from its metrics; none if it doesn't respond."""
    try:
        response = await request(port, "GET", "/metrics")
    except NoResponse:
        return set()
    return {
        int(line.split('partition="')[1].split('"')[0])
        for line in response.body.decode().splitlines()
        if line.startswith("perdure_partition_is_leading{") and line.endswith(" 1.0")
    }
