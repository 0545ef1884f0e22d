"""Simulates a cluster that has to make progress while its faults persist.

Repairing every fault before checking for progress hides any bug that the repair also cures. So,
like the liveness mode of TigerBeetle's simulator, this simulation picks a healthy majority and
leaves everything else broken. Only after the calls have completed does it repair the cluster, to
run the checks of ``SimulatedCluster``.
"""

import asyncio
import random
from itertools import combinations, product

from tests.simulation.harness.cluster.cluster_clients import ClusterClients
from tests.simulation.harness.cluster.cluster_machine import ClusterLife, Machine
from tests.simulation.harness.cluster.permanent_faults import (
    ZONE_KINDS,
    Outage,
    draw_outages,
    find_stranded,
)
from tests.simulation.harness.cluster.progress_probes import Probes, is_ready
from tests.simulation.harness.cluster.simulated_cluster import (
    NoProgress,
    Omissions,
    Shape,
    SimulatedCluster,
)
from tests.simulation.harness.environment.loop import OWNER, SimLoop
from tests.simulation.harness.node.simulated_node import PARTITIONS

from perdure.cluster.log.partition_register import decode_meta, partition_key
from perdure.cluster.protocol.segment_chain import PartitionMeta

RECOVERY_SECONDS = 10.0

# The limit for a call once the cluster has recovered. It allows for a planned handover.
_CALL_SECONDS = 3.0
# A few runs are long enough for the controller to rebalance the leaders.
_RUN_SECONDS = (*(12.0,) * 12, *(25.0,) * 3, 80.0)
_SINGLE_CALLS = 6
_ELECTION_SECONDS = 2.0


class DegradedCluster(SimulatedCluster):
    """Injects a permanent fault of the given ``kind``, after the temporary faults of its plan."""

    def __init__(
        self,
        loop: SimLoop,
        seed: int,
        shape: Shape,
        kinds: tuple[str, ...],
        faults: int,
        omissions: Omissions | None,
        *,
        kind: str,
    ) -> None:
        super().__init__(loop, seed, shape, kinds, faults, omissions)
        self.is_flaky = False  # A failing service would add its own delays.
        self.registers.is_reachable = self._reaches_metadata
        self._kind = kind
        self._luck = random.Random(f"permanent {seed}")
        self._probes = Probes(self, self._luck)
        by_zone = {machine.zone: machine for machine in self.machines}
        self._voters = list(by_zone.values()) if shape.zones else self.machines[: shape.replicas]
        self._healthy = self.machines
        self._elected_at = 0.0
        self._has_hanging_disk = False
        self._story: list[str] = []

    async def start(self) -> None:
        await super().start()
        await self.until(self._is_settled, "every partition has all its replicas")

    async def disturb(self) -> None:
        await super().disturb()
        await self.until(self._is_settled, "every partition has all its replicas again")
        # In a new cluster, the first rebalancing comes either after the fault or before it.
        await asyncio.sleep(self._luck.uniform(0.0, 2.0) + self._luck.choice((0.0, 6.0)))
        await self.until(lambda: bool(self._majorities()), "the cluster can spare a node")
        self._healthy = self._luck.choice(self._majorities())
        names = ", ".join(machine.name for machine in self._healthy)
        self._story.append(f"{self._kind} at {self.loop.time():.1f} s; healthy: {names}")
        self._story.append(f"leaders before: {self._leaders()}")
        try:
            async with asyncio.TaskGroup() as group:
                faults = [group.create_task(self._break(each)) for each in self._draw_outages()]
                faults.append(group.create_task(self._watch_majority()))
                if self._kind == "failed-node":
                    await self._fail_node()
                elif self._kind == "restart":
                    group.create_task(self._restart_node())
                await self._require_progress()
                for fault in faults:
                    fault.cancel()
        except ExceptionGroup as failures:
            failure: BaseException = failures
            while isinstance(failure, BaseExceptionGroup):
                failure = failure.exceptions[0]
            failure.add_note("\n".join([*self._story, f"leaders now: {self._leaders()}"]))
            for machine in self.machines:  # Pending requests would cause warnings at exit.
                if machine.life is not None and machine.life.is_up:
                    await machine.end("kill")
            raise failure from None
        self.pause_seconds = self._probes.longest_seconds
        await self._repair()

    # --- The healthy majority -------------------------------------------------------------------

    def _metas(self) -> list[PartitionMeta]:
        return [decode_meta(self.registers.values.get(partition_key(p))) for p in range(PARTITIONS)]

    def _leaders(self) -> dict[str, list[int]]:
        return {life.machine.name: [*life.host.plane.leaderships.led()] for life in self.lives()}

    def _is_settled(self) -> bool:
        return (
            self._has_leaders()
            and all(map(is_ready, self.lives()))
            and all(
                meta.replicas.following is None
                and len(meta.replicas.current) == self.shape.replicas
                and set(meta.replicas.current) <= set(meta.chain[-1].rule.nodes)
                and set(meta.chain[-1].zones) == set(self.shape.zones)
                for meta in self._metas()
            )
        )

    def _majorities(self) -> list[list[Machine]]:
        """Returns the smallest groups of machines that are enough to serve every partition."""
        machines = self.machines
        if self._kind in ZONE_KINDS:
            zones = sorted(set(self.shape.zones))
            groups = [[each for each in machines if each.zone != zone] for zone in zones]
            return list(filter(self._can_serve, groups))
        for size in range(len(machines) // 2 + 1, len(machines)):
            if groups := list(filter(self._can_serve, map(list, combinations(machines, size)))):
                return groups
        return []

    def _can_serve(self, group: list[Machine]) -> bool:
        lives = [life for life in self.lives() if life.machine in group]
        # A link that an earlier fault broke is avoided for a while. Until then, the group depends
        # on a relay, which the permanent fault may take away.
        if any(_is_relayed(life, machine) for life in lives for machine in group):
            return False
        nodes = {life.host.identity.node_id for life in lives}
        for meta in self._metas():
            rule = meta.chain[-1].rule
            replicas = nodes.intersection(rule.nodes)
            has_quorums = rule.is_write_quorum(replicas) and rule.is_seal_quorum(replicas)
            if not has_quorums or nodes.isdisjoint(meta.replicas.current):
                return False
        return 2 * sum(voter in group for voter in self._voters) > len(self._voters)

    def _reaches_metadata(self) -> bool:
        """Returns whether the calling process has a working link or relay to a healthy voter."""
        life = OWNER.get()
        if not isinstance(life, ClusterLife):
            return True
        return self.loop.time() >= self._elected_at and any(
            self.network.can_connect(life.machine.host, voter.host) or _is_relayed(life, voter)
            for voter in self._voters
            if voter in self._healthy
        )

    # --- Faults ---------------------------------------------------------------------------------

    def _draw_outages(self) -> list[Outage]:
        zones = {machine.host: machine.zone for machine in self.machines}
        healthy = [machine.host for machine in self._healthy]
        outages = draw_outages(self._luck, self._kind, zones, healthy)
        self._story += map(str, outages)
        if stranded := find_stranded(outages, zones, healthy):
            self._story.append(f"no stable route to the majority: {', '.join(stranded)}")
        if self._luck.choice(self._voters) not in self._healthy:
            self._elected_at = self.loop.time() + _ELECTION_SECONDS
            self._story.append("the metadata voters elect a new leader")
        return outages

    async def _break(self, outage: Outage) -> None:
        break_link = self.network.reject if outage.is_rejecting else self.network.cut
        while True:
            for link in outage.links:
                break_link(*link)
            if outage.cycle is None:
                return
            down_seconds, up_seconds = outage.cycle
            await asyncio.sleep(down_seconds)
            for link in outage.links:
                self.network.restore(*link)
            await asyncio.sleep(up_seconds)

    async def _fail_node(self) -> None:
        machine = self._luck.choice([at for at in self.machines if at not in self._healthy])
        how = self._luck.choice(("kill", "power", "freeze", "hang"))
        self._story.append(f"{how} {machine.name}")
        assert machine.life is not None
        if how == "freeze":
            self.loop.stop_owner(machine.life)
            machine.life.is_up = False  # It doesn't respond to readiness checks either.
        elif how == "hang":
            machine.life.hang_disk()
            self._has_hanging_disk = True
        else:
            await machine.end(how)

    async def _restart_node(self) -> None:
        """Makes a node hand over its partitions and rejoin, while the link is broken."""
        machine = self._luck.choice([at for at in self.machines if at not in self._healthy])
        await asyncio.sleep(self._luck.uniform(0.0, RECOVERY_SECONDS))
        self._story.append(f"restart {machine.name} at {self.loop.time():.1f} s")
        await machine.end("stop")
        await machine.start()

    async def _repair(self) -> None:
        self.network.heal()
        for machine in self.machines:
            if machine.life is None:
                await machine.start()
            else:
                self.loop.continue_owner(machine.life)
                machine.life.free_disk()
                machine.life.is_up = True
        clients = ClusterClients(
            self.dice, self.work, self.happened, self.node_clients, 0.0, self.monitor
        )
        retries = asyncio.gather(*map(clients.request_until_done, self._probes.abandoned))
        await self.until(retries.done, "the abandoned calls are answered")
        await retries
        await self.until(lambda: all(map(is_ready, self.lives())), "every node is ready again")

    # --- Progress -------------------------------------------------------------------------------

    async def _require_progress(self) -> None:
        """Tries every route when the fault begins, then random ones, and finally every node."""
        recovered_at = self.loop.time() + RECOVERY_SECONDS
        # A hanging disk counts as a later fault, because it goes unnoticed until the next write.
        has_later_faults = self._kind.endswith(("flapping", "restart")) or self._has_hanging_disk
        call_seconds = RECOVERY_SECONDS if has_later_faults else _CALL_SECONDS
        gap_seconds = self._luck.choice(_RUN_SECONDS) / (_SINGLE_CALLS + 1)
        async with asyncio.TaskGroup() as group:
            for turn in range(_SINGLE_CALLS + 2):
                await asyncio.sleep(gap_seconds if turn else 0.0)
                routes = list(product(filter(is_ready, self.lives()), range(PARTITIONS)))
                if 0 < turn <= _SINGLE_CALLS:
                    routes = [self._luck.choice(routes)]
                elif turn:
                    routes = routes[self._luck.randrange(PARTITIONS) :: PARTITIONS]
                deadline = max(recovered_at, self.loop.time() + call_seconds)
                for life, partition in routes:
                    group.create_task(self._probes.call(life, partition, deadline))

    async def _watch_majority(self) -> None:
        """Keeps a cluster from passing by declaring its nodes unready."""
        while True:
            self.check_lives()
            for machine in self._healthy:
                if machine.life is None or not is_ready(machine.life):
                    raise NoProgress(f"{machine.name} is in the healthy majority, but isn't ready")
            await asyncio.sleep(0.25)


def _is_relayed(life: ClusterLife, to: Machine) -> bool:
    if not life.is_up or to.life is None or not to.life.is_up:
        return False
    return to.life.fabric.me.node in life.fabric.statistics().relayed
