"""A cluster of four server processes in two zones, and a program to run on it."""

from pathlib import Path
from typing import Any

from tests.support.calls import request
from tests.support.cluster import PARTITIONS, Cluster
from tests.support.polling import until
from tests.support.ports import free_port

SECONDS = 120.0
COUNTER_PROGRAM = """
from perdure import Object, handler, state

class Counter(Object):
    count = state(0)

    @handler
    async def add(self) -> int:
        self.count += 1
        return self.count
"""


class TwoZones(Cluster):
    """The nodes n1 and n2 in zone a, and n3 and n4 in zone b."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, node_count=4)
        for node, zone in zip(self.nodes, "aabb", strict=True):
            node.environment["PERDURE_CLUSTER__ZONE"] = zone
        self.zones = {"a": self.nodes[:2], "b": self.nodes[2:]}
        self.service_port = free_port()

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
