"""A cluster of four server processes in two zones, and a program to run on it."""

from pathlib import Path
from typing import Any

from tests.support.polling import until
from tests.support.ports import free_ports
from tests.system.process.calls import request
from tests.system.process.cluster import PARTITIONS, ClusterNode, ClusterServers

SECONDS = 120.0
_PORTS_EACH = 5
COUNTER_PROGRAM = """
from perdure import Object, handler, state

class Counter(Object):
    count = state(0)

    @handler
    async def add(self) -> int:
        self.count += 1
        return self.count
"""


class TwoZones(ClusterServers):
    """The nodes n1 and n2 in zone a, and n3 and n4 in zone b."""

    def __init__(self, folder: Path) -> None:
        base = free_ports(4 * _PORTS_EACH + 1)
        bases = [base + index * _PORTS_EACH for index in range(4)]
        members = ", ".join(f"n{n}=127.0.0.1:{bases[n - 1]}" for n in (1, 2, 3))
        self.nodes = [
            ClusterNode(folder, n, bases[n - 1], members, {"PERDURE_CLUSTER__ZONE": zone})
            for n, zone in enumerate("aabb", 1)
        ]
        self.partition_count = PARTITIONS
        self.zones = {"a": self.nodes[:2], "b": self.nodes[2:]}
        self.service_port = base + 4 * _PORTS_EACH

    async def wait_in_two_zones(self) -> None:
        """Waits until each partition has a leader, its log on all nodes, and three replicas."""

        async def read() -> list[Any]:
            response = await request(self.nodes[0].admin_port, "GET", "/perdure/partitions")
            rows = response.json()["partitions"]
            return [(sorted(row["nodeset"]), len(row["replicas"])) for row in rows]

        for node in self.nodes:
            await node.wait_healthy(SECONDS)
        await until(
            read,
            lambda found: found == [(["n1", "n2", "n3", "n4"], 3)] * PARTITIONS,
            details=self.nodes[0].log_tail,
        )
        await self.wait_led(self.nodes, SECONDS)
