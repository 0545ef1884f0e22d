"""Simulates ``perdure cluster copies`` under load, with the faults of ``simulated_node_changes``.

As soon as the command reports three copies, two of the five machines lose their disks forever. No
log is ever trimmed, so the survivors must have every record since the first one.
"""

import asyncio

from tests.simulation.harness.cluster.simulated_cluster import Shape
from tests.simulation.harness.cluster.simulated_node_changes import ChangingCluster
from tests.simulation.harness.node.simulated_node import Violation

from perdure.cluster.control.node_changes import Change
from perdure.cluster.protocol.copy_changes import Copies


class CopyingCluster(ChangingCluster):
    """Raises the number of copies, loses two machines, and lowers the number again."""

    shapes = (
        Shape(nodes=5),
        Shape(nodes=5, zones="aabbc", replicas=2),
        Shape(nodes=5, replication=1, replicas=1),
    )
    # Tables that are assigned to the other dead machine wait five minutes for it.
    change_seconds = 480.0

    async def disturb(self) -> None:
        await self.until(self._has_leaders, "every partition has one leader")
        await asyncio.sleep(self.luck.uniform(4.0, 10.0))
        await self._drive(Copies(log=3, tables=self.luck.choice((None, 5))))
        lost = self.luck.sample(self.machines, 2)
        for machine in lost:
            await machine.end("power")
            self.machines.remove(machine)
        await self.until(self._has_leaders, "the three survivors lead every partition")
        for machine in lost:
            # Dead machines can be removed with or without the override.
            accepts = machine.name > lost[0].name
            await self._drive(Change(name=machine.name, is_removal=True, accepts_no_spare=accepts))
        await self._drive(Copies(log=2, tables=self.luck.choice((2, 3))))
        self.registers.is_unreliable = False
        await self._check_logs()
        if any(meta.chain[-1].replication != 2 for meta in self.lives()[0].host.metas.values()):
            raise Violation("a log still needs three copies")
